# Functions that the scripts in .ci share. Source this file from the root of the repository.
#
# Each prepare_* function installs what one script needs, and does nothing if that is already installed. `.ci/run` can
# therefore call them in the background while cargo compiles. If the script then calls the same function, it waits for
# the first call to finish.

target=$(realpath -m "${CARGO_TARGET_DIR:-target}")
PATH=$PATH:/usr/local/go/bin
export PYTHONDONTWRITEBYTECODE=1

fail() {
    echo "$0: $1" >&2
    exit 1
}

# require_root PURPOSE
require_root() {
    [ "$(id -u)" = 0 ] || fail "root is required to $1"
}

# require_version NAME MINIMUM URL COMMAND...: fails unless the first version that the command prints is new enough.
require_version() {
    local output
    output=$("${@:4}" 2>/dev/null) && [[ $output =~ [0-9]+(\.[0-9]+)* ]] ||
        fail "$4 is missing: install $1 $2 or newer ($3)"
    printf '%s\n' "$2" "${BASH_REMATCH[0]}" | sort --version-sort --check=quiet ||
        fail "$4 has version ${BASH_REMATCH[0]}: install $1 $2 or newer ($3)"
}

require_python() {
    require_version Python "$(cat .python-version)" https://www.python.org/downloads python3 --version
}

require_go() {
    require_version Go 1.27 https://go.dev/dl go version
}

require_java() {
    require_version JDK 25 https://adoptium.net java --version
    require_version Maven 3.10 https://maven.apache.org mvn --batch-mode --version
}

require_node() {
    require_version Node.js 26 https://nodejs.org node --version
}

# require_tests CARGO_OPTION... -- TEST_ARGUMENT...: fails unless each filter after the `--` selects a test that
# `cargo test` would run with these arguments. Cargo itself succeeds if a filter matches nothing, or only ignored tests.
require_tests() {
    local options=() filters=() selection=regular delimiter= all ignored tests filter
    while [ $# -gt 0 ] && [ "$1" != -- ]; do
        options+=("$1")
        shift
    done
    while [ $# -gt 0 ]; do
        case $1 in
        --ignored | --include-ignored) selection=$1 ;;
        --exact) delimiter=$'\n' ;;
        --skip | --test-threads) shift ;;
        -*) ;;
        *) filters+=("$1") ;;
        esac
        shift
    done
    [ "${#filters[@]}" -gt 0 ] || return 0

    all=$(cargo test "${options[@]}" -- --list) && ignored=$(cargo test --quiet "${options[@]}" -- --list --ignored) ||
        fail "cannot list the tests of cargo test ${options[*]}"
    case $selection in
    regular) tests=$(comm -23 <(sort <<<"$all") <(sort <<<"$ignored")) ;;
    --ignored) tests=$ignored ;;
    --include-ignored) tests=$all ;;
    esac
    tests=$(sed -n 's/: test$//p' <<<"$tests")
    for filter in "${filters[@]}"; do
        [[ $delimiter$tests$delimiter = *"$delimiter$filter$delimiter"* ]] ||
            fail "$filter selects no test of cargo test ${options[*]}: check its name, and whether it needs --ignored"
    done
}

# cargo_test CARGO_OPTION... -- TEST_ARGUMENT...: runs `cargo test`, and fails if a filter selects no test.
cargo_test() {
    require_tests "$@"
    cargo test "$@"
}

# cluster_tests ARGUMENTS...: selects the same packages as a plain `cargo test`, so nothing is compiled a second time.
# RELEASE=1 selects a release build.
cluster_tests() {
    cargo_test ${RELEASE:+--release} --test clusters "$@"
}

# timing_tests TEST_ARGUMENT...: runs tests of cluster-tests/tests/timing, one at a time.
timing_tests() {
    cargo_test ${RELEASE:+--release} --test timing -- --nocapture --test-threads 1 "$@"
}

# run_pytest ENVIRONMENT DIRECTORY [NAME...] [OPTION...]: runs pytest from the virtual environment target/ENVIRONMENT.
# Each name selects the file test_NAME.py. Without names, pytest collects the whole directory.
run_pytest() {
    local python=$target/$1/bin/python directory=$2 files=()
    shift 2
    while [ $# -gt 0 ] && [[ $1 != -* ]]; do
        files+=("$directory/test_$1.py")
        shift
    done
    "$python" -m pytest --verbose "${files[@]:-$directory}" "$@"
}

# Exports BINARY_UNDER_TEST, unless it is already set. RELEASE=1 selects a release build.
build_binary_under_test() {
    if [ "${BINARY_UNDER_TEST:-}" ]; then
        echo "==> testing $BINARY_UNDER_TEST"
    elif [ "${RELEASE:-}" ]; then
        cargo build --release --bin quorate-under-test
        export BINARY_UNDER_TEST=$target/release/quorate-under-test
    else
        cargo build --bin quorate-under-test
        export BINARY_UNDER_TEST=$target/debug/quorate-under-test
    fi
}

# Prints VERSION COMMIT for each release, oldest first.
releases() {
    grep --invert-match '^#' cluster-tests/golden/releases.txt
}

last_release() {
    releases | tail -n 1 | cut -d ' ' -f 2
}

# extract_revision REVISION DIRECTORY: replaces the directory with the files of this Git revision.
extract_revision() {
    git rev-parse --quiet --verify "$1^{commit}" >/dev/null ||
        fail "$1 is not a Git revision of this clone. If it is shallow, run git fetch --unshallow"
    rm -rf "$2"
    mkdir -p "$2"
    # Cargo detects changes by modification time, so the extracted files need the current time.
    git archive "$1" | tar --extract --touch --directory "$2"
}

# binary_of_revision REVISION: builds this Git revision in release mode, once, and prints the path of its binary.
binary_of_revision() {
    local work=$target/upgrade binary
    binary=$work/quorate-$(git rev-parse --quiet --verify "$1^{commit}" || echo "$1")
    if [ ! -e "$binary" ]; then
        extract_revision "$1" "$work/source"
        (cd "$work/source" && cargo build --release --locked --package quorate --target-dir "$work") >&2 || fail "cannot build $1"
        cp "$work/release/quorate" "$binary"
    fi
    echo "$binary"
}

# with_lock NAME COMMAND...: runs the command while no other process holds the lock with this name.
with_lock() {
    mkdir -p "$target/locks"
    (
        flock 9
        "${@:2}"
    ) 9>"$target/locks/$1"
}

# install_packages [APT_OPTION...] PACKAGE...
install_packages() {
    require_root "install what is missing: apt-get install $*"
    echo "==> apt-get install $*"
    with_lock apt run_apt "$@"
}

run_apt() {
    local log
    log=$({ dpkg --configure --pending && apt-get update -qq && DEBIAN_FRONTEND=noninteractive apt-get install -qq --yes "$@"; } 2>&1) ||
        fail "apt-get install $* failed: $(tail -n 5 <<<"$log")"
}

# install_commands COMMAND:PACKAGE...: installs the Debian package of each command that is missing.
install_commands() {
    local pair missing=()
    for pair in "$@"; do
        command -v "${pair%%:*}" >/dev/null || missing+=("${pair#*:}")
    done
    [ ${#missing[@]} = 0 ] || install_packages --no-install-recommends "${missing[@]}"
}

# create_virtual_environment DIRECTORY REQUIREMENTS
create_virtual_environment() {
    if ! cmp -s "$2" "$1/installed.txt"; then
        require_python
        rm -rf "$1"
        python3 -m venv "$1" || fail "cannot create a virtual environment: install Python's venv module"
        "$1/bin/python" -m pip install --quiet --disable-pip-version-check --requirement "$2"
        cp "$2" "$1/installed.txt"
    fi
}

# create_conda_environment DIRECTORY PACKAGE...
create_conda_environment() {
    if [ "${*:2}" != "$(cat "$1/installed.txt" 2>/dev/null)" ]; then
        command -v micromamba >/dev/null ||
            fail "micromamba is missing: install it, so that this script can get ${*:2} from conda-forge"
        rm -rf "$1"
        micromamba create --quiet --yes --prefix "$1" --override-channels --channel conda-forge "${@:2}"
        echo "${*:2}" >"$1/installed.txt"
    fi
}

# download_jars DIRECTORY POM
download_jars() {
    if ! cmp -s "$2" "$1/installed.xml"; then
        rm -rf "$1"
        mvn --quiet --batch-mode --file "$2" dependency:copy-dependencies "-DoutputDirectory=$1"
        cp "$2" "$1/installed.xml"
    fi
}

# download_artifact copy|unpack DIRECTORY COORDINATES: downloads one Maven artifact without its dependencies.
download_artifact() {
    if [ "$3" != "$(cat "$2/installed.txt" 2>/dev/null)" ]; then
        rm -rf "$2"
        mkdir -p "$2"
        # Maven records what it has unpacked below its working directory.
        (cd "$2" && mvn --quiet --batch-mode "dependency:$1" "-Dartifact=$3" "-DoutputDirectory=$2")
        echo "$3" >"$2/installed.txt"
    fi
}

# start_docker LOG: starts a Docker engine unless one is running. The caller must run stop_docker when it exits.
start_docker() {
    if docker info >/dev/null 2>&1; then
        return
    fi
    install_commands dockerd:docker.io
    require_root "start dockerd, because no engine is running"
    dockerd >"$1" 2>&1 &
    docker_engine=$!

    local deadline=$((SECONDS + 60))
    until docker info >/dev/null 2>&1; do
        kill -0 "$docker_engine" 2>/dev/null || fail "dockerd ended: $(tail -n 5 "$1")"
        [ "$SECONDS" -lt "$deadline" ] || fail "dockerd does not answer after 60 s: $(tail -n 5 "$1")"
        sleep 0.2
    done
}

# Stops the engine only if start_docker started it.
stop_docker() {
    if [ "${docker_engine:-}" ]; then
        kill "$docker_engine" && wait "$docker_engine" || true
    fi
}

# build_image ARGUMENTS...: runs `docker build` with BuildKit, which leaves out the stages that are not used.
build_image() {
    local client log
    client=$(buildkit_client) || {
        install_packages docker-buildx
        client=$(buildkit_client) || fail "no Docker client here supports BuildKit"
    }
    log=$(DOCKER_BUILDKIT=1 "$client" build --quiet "$@" 2>&1) || fail "docker build $* failed: $(tail -n 20 <<<"$log")"
}

# Clients before version 23 have BuildKit built in. Later ones need the buildx plugin.
buildkit_client() {
    local client
    for client in docker /usr/bin/docker; do
        if DOCKER_BUILDKIT=1 "$client" build --help 2>/dev/null | grep -- --secret >/dev/null; then
            echo "$client"
            return
        fi
    done
    return 1
}

# Makes the kernel run programs for arm64 with QEMU, including those in containers. Installing the package does the
# same, but only on a machine that runs systemd.
enable_arm64_emulation() {
    local handlers=/proc/sys/fs/binfmt_misc
    install_commands qemu-aarch64-static:qemu-user-static arch-test:arch-test
    require_root "register QEMU with the kernel"
    [ -e "$handlers/register" ] || mount -t binfmt_misc binfmt_misc "$handlers"
    [ -e "$handlers/qemu-aarch64" ] || cat /usr/lib/binfmt.d/qemu-aarch64.conf >"$handlers/register"
}

# import_debian IMAGE ARCHITECTURE [MMDEBSTRAP_OPTION...]: makes an image of a minimal Debian 12 with its security
# updates, for amd64 or arm64. It is built from Debian's packages, so no image registry is needed.
import_debian() {
    install_commands mmdebstrap:mmdebstrap
    require_root "build a Debian system"
    local directory
    directory=$(mktemp --directory)
    # mmdebstrap copies the two files that the hook removes from this machine.
    mmdebstrap --variant=minbase --architectures "$2" --dpkgopt force-unsafe-io "${@:3}" \
        --customize-hook 'rm -f "$1/etc/hostname" "$1/etc/resolv.conf"' \
        bookworm "$directory/root.tar" </dev/null >"$directory/log" 2>&1 ||
        fail "mmdebstrap failed: $(tail -n 5 "$directory/log" && rm -r "$directory")"
    # Before version 23, `docker import` labels every image with the engine's own architecture.
    printf 'FROM scratch\nADD root.tar /\n' >"$directory/Dockerfile"
    build_image --platform "linux/$2" --tag "$1" "$directory"
    rm -r "$directory"
}

workspace_version() {
    sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml
}

# A Rust toolchain with clippy and the standard libraries for Linux and macOS on arm64. This is rustup's active
# toolchain if rustup can add them to it, and otherwise one from conda-forge in target/cross-rust.
prepare_cross_rust() {
    with_lock cross-rust install_cross_rust aarch64-unknown-linux-gnu aarch64-apple-darwin
}

install_cross_rust() {
    if [ ! -d "$target/cross-rust" ] && rustup --quiet target add "$@" && rustup --quiet component add clippy; then
        return
    fi
    create_conda_environment "$target/cross-rust" rust=1.100 "${@/#/rust-std-}"
}

# with_cross_rust COMMAND...: runs the command with the toolchain of prepare_cross_rust.
with_cross_rust() {
    PATH=$target/cross-rust/bin:$PATH "$@"
}

# Exports ARM64_BINARY, unless it is already set. It is cross compiled for Linux with the `dist` profile.
build_arm64_binary() {
    if [ "${ARM64_BINARY:-}" ]; then
        echo "==> using $ARM64_BINARY"
        return
    fi
    # A different value would make cargo build the C libraries again for each script.
    export SOURCE_DATE_EPOCH=${SOURCE_DATE_EPOCH:-$(git log -1 --format=%ct)}
    prepare_cross_rust
    install_commands aarch64-linux-gnu-gcc:crossbuild-essential-arm64
    CARGO_TARGET_AARCH64_UNKNOWN_LINUX_GNU_LINKER=aarch64-linux-gnu-gcc \
        with_cross_rust cargo build --profile dist --locked --package quorate --target aarch64-unknown-linux-gnu
    export ARM64_BINARY=$target/aarch64-unknown-linux-gnu/dist/quorate
}

# For .ci/helm: Helm in target/helm.
# Installs Debian's faketime if it is missing, and exports the path of its library as LIBFAKETIME.
prepare_faketime() {
    local pattern='/usr/lib/*/faketime/libfaketimeMT.so.1'
    compgen -G "$pattern" >/dev/null || install_packages faketime
    LIBFAKETIME=$(compgen -G "$pattern" | head -n 1) || fail "faketime is installed, but its libfaketimeMT.so.1 was not found"
    export LIBFAKETIME
}

prepare_helm() {
    install_commands jq:jq
    with_lock helm create_conda_environment "$target/helm" kubernetes-helm=4
}

# For .ci/dependencies: cargo-deny in target/cargo-deny.
prepare_dependencies() {
    with_lock cargo-deny create_conda_environment "$target/cargo-deny" cargo-deny=0.19
}

# For .ci/workflows: actionlint in target/actionlint.
prepare_workflows() {
    with_lock actionlint create_conda_environment "$target/actionlint" actionlint=1 shellcheck
}

# For .ci/site: mdBook in target/mdbook.
prepare_site() {
    with_lock mdbook create_conda_environment "$target/mdbook" mdbook=0.5.2
}

# For .ci/kubernetes: Helm, Kubernetes in target/kubernetes, a container runtime, and the Kafka clients for Python.
prepare_kubernetes() {
    prepare_helm
    prepare_kafka_python
    install_commands containerd:containerd runc:runc /usr/lib/cni/bridge:containernetworking-plugins \
        busybox:busybox-static iptables:iptables ip:iproute2 pgrep:procps curl:curl openssl:openssl
    with_lock kubernetes create_conda_environment "$target/kubernetes" \
        kubernetes-server=1.34 kubernetes-node=1.34 kubernetes-client=1.34 etcd coredns
}

# For .ci/store: an S3 server in target/minio or target/seaweedfs, and boto3 in target/s3-python.
prepare_store() {
    case $1 in
    minio) with_lock minio create_conda_environment "$target/minio" minio-server ;;
    seaweedfs) with_lock seaweedfs create_conda_environment "$target/seaweedfs" seaweedfs=4 ;;
    *) fail "there is no S3 server $1: choose minio or seaweedfs" ;;
    esac
    with_lock s3-python create_virtual_environment "$target/s3-python" cluster-tests/clients/s3/requirements.txt
}

# For .ci/python: gRPC for Python in target/python.
prepare_python_clients() {
    with_lock python create_virtual_environment "$target/python" proto/examples/python/requirements.txt
}

# For .ci/kafka.
prepare_all_kafka_clients() {
    prepare_kafka_clients
    prepare_link_sources
    prepare_registry_client
    prepare_franz_go
    prepare_kafkajs
    prepare_python_clients
}

# kcat, Kafka clients for Python in target/kafka-python, and Apache Kafka in target/kafka-java.
prepare_kafka_clients() {
    require_java
    install_commands kcat:kcat pgrep:procps curl:curl jq:jq
    prepare_kafka_python
    with_lock kafka-java download_kafka_jars
}

prepare_kafka_python() {
    with_lock kafka-python create_virtual_environment "$target/kafka-python" cluster-tests/clients/kafka/requirements.txt
}

download_kafka_jars() {
    local pom=cluster-tests/clients/kafka/pom.xml jars=$target/kafka-java
    download_jars "$jars" "$pom"
    # The last Java client that keeps its producer epoch across transactions.
    if [ ! -d "$jars/old" ]; then
        mvn --quiet --batch-mode --file "$pom" dependency:copy \
            -Dartifact=org.apache.kafka:kafka-clients:3.9.1 "-DoutputDirectory=$jars/old"
    fi
}

# For the tests of links: an older Apache Kafka in target/old-kafka-java, and Kafka's test plugin for tiered storage.
prepare_link_sources() {
    install_commands jq:jq
    with_lock kafka-java download_link_sources
}

download_link_sources() {
    local source=cluster-tests/clients/kafka plugin=$target/kafka-java/tiered
    download_jars "$target/old-kafka-java" "$source/old-kafka.xml"
    if [ ! -d "$plugin" ]; then
        mvn --quiet --batch-mode --file "$source/pom.xml" dependency:copy \
            -Dartifact=org.apache.kafka:kafka-storage:4.3.1:jar:test "-DoutputDirectory=$plugin"
    fi
}

# Confluent's Java client for the schema registry, in target/kafka-java/registry. Maven Central has it only as part of Flink.
prepare_registry_client() {
    with_lock kafka-java download_artifact copy "$target/kafka-java/registry" \
        org.apache.flink:flink-sql-avro-confluent-registry:2.1.0
}

# Apicurio Registry in target/apicurio, as a source for `quorate schema import`.
prepare_apicurio() {
    with_lock apicurio download_artifact unpack "$target/apicurio" io.apicurio:apicurio-registry-app:2.3.1.Final:tar.gz:all
}

# The franz-go client as target/franz-go-member, and the worker of a queue with two versions of franz-go.
prepare_franz_go() {
    require_go
    with_lock franz-go go -C cluster-tests/clients/kafka/franz-go build -o "$target/franz-go-member" .
    local worker=(with_lock franz-go go -C cluster-tests/clients/kafka/franz-go-worker build)
    "${worker[@]}" -o "$target/franz-go-worker" .
    "${worker[@]}" -modfile old.mod -o "$target/old-franz-go-worker" .
}

# KafkaJS and its client for the schema registry in target/kafkajs.
prepare_kafkajs() {
    require_node
    with_lock kafkajs install_kafkajs
}

install_kafkajs() {
    local manifest=cluster-tests/clients/kafka/kafkajs/package.json directory=$target/kafkajs
    if ! cmp -s "$manifest" "$directory/installed.json"; then
        mkdir -p "$directory"
        cp "$manifest" "$directory"
        npm install --silent --no-audit --no-fund --prefix "$directory"
        cp "$manifest" "$directory/installed.json"
    fi
}

# For .ci/kafka-suites: Apache Kafka's tests and the compiled adapter in target/kafka-suites.
prepare_kafka_suites() {
    require_java
    with_lock kafka-suites build_kafka_suites
}

build_kafka_suites() {
    local source=cluster-tests/kafka-suites directory=$target/kafka-suites checksum
    local jars=$directory/jars classes=$directory/classes
    download_jars "$jars" "$source/pom.xml"

    checksum=$(cat "$source/pom.xml" "$source"/quorate/*/*.java | sha256sum)
    if [ "$checksum" != "$(cat "$directory/installed.txt" 2>/dev/null)" ]; then
        rm -rf "$classes"
        javac -J-XX:TieredStopAtLevel=1 -classpath "$jars/*" -d "$classes" "$source"/quorate/*/*.java
        java -XX:TieredStopAtLevel=1 -classpath "$classes:$jars/*" quorate.adapter.Patches "$classes"
        # A run that is in progress keeps the old file.
        jar --create --file "$directory/new.jar" -C "$classes" .
        mv "$directory/new.jar" "$directory/adapter.jar"
        echo "$checksum" >"$directory/installed.txt"
    fi
}

# Testcontainers for Python in target/testcontainers-python, and for Java in target/testcontainers-java.
prepare_testcontainers() {
    local source=cluster-tests/containers
    require_java
    with_lock testcontainers create_virtual_environment "$target/testcontainers-python" "$source/requirements.txt"
    with_lock testcontainers download_jars "$target/testcontainers-java" "$source/pom.xml"
}

# test_testcontainers IMAGE: runs the recipes of the manual. Ryuk and the startup checks would need an image registry.
# The engine is local even if this runs in a container, where Testcontainers would assume otherwise.
test_testcontainers() {
    echo "==> the Testcontainers recipes"
    prepare_testcontainers
    QUORATE_IMAGE=$1 TESTCONTAINERS_JARS=$target/testcontainers-java \
        TESTCONTAINERS_RYUK_DISABLED=true TESTCONTAINERS_CHECKS_DISABLE=true \
        TESTCONTAINERS_HOST_OVERRIDE=localhost TESTCONTAINERS_CONNECTION_MODE=docker_host \
        run_pytest testcontainers-python cluster-tests/containers --noconftest --capture no
}

# For .ci/schemas: fastavro and protoc in target/schemas-python, and Java's Avro in target/schemas-java.
prepare_schemas() {
    local source=cluster-tests/schemas
    require_java
    with_lock schemas create_virtual_environment "$target/schemas-python" "$source/requirements.txt"
    with_lock schemas download_jars "$target/schemas-java" "$source/pom.xml"
}

# For .ci/console.
prepare_console() {
    install_commands chromium:chromium
}

# For .ci/http: Chromium, and pytest and Schemathesis in target/http.
prepare_http() {
    install_commands chromium:chromium nginx:nginx-light
    with_lock http create_virtual_environment "$target/http" cluster-tests/http/requirements.txt
}

# For .ci/monitoring: prometheus and promtool in target/prometheus/usr/bin, and pytest in target/monitoring.
prepare_monitoring() {
    with_lock apt unpack_prometheus
    with_lock monitoring create_virtual_environment "$target/monitoring" cluster-tests/monitoring/requirements.txt
}

# The package is only unpacked, because installing it would start a service.
unpack_prometheus() {
    [ ! -x "$target/prometheus/usr/bin/prometheus" ] || return 0
    local download log
    download=$(mktemp --directory --tmpdir="$target")
    log=$(cd "$download" && { apt-get download prometheus || { apt-get update -qq && apt-get download prometheus; }; } 2>&1) ||
        fail "apt-get download prometheus failed: $(tail -n 5 <<<"$log")"
    dpkg-deb --extract "$download"/prometheus_*.deb "$download/files"
    rm -rf "$target/prometheus"
    mv "$download/files" "$target/prometheus"
    rm -r "$download"
}

# For .ci/docs: the Kafka clients, other commands that the pages use, and the packages that the pages install.
prepare_docs() {
    prepare_kafka_clients
    install_commands ip:iproute2 curl:curl jq:jq openssl:openssl protoc:protobuf-compiler
    install_commands systemd-analyze:systemd
    require_go
    with_lock docs download_docs_packages
}

# Pages run without a network, so their `pip` and `go` commands install from these directories in target/docs.
download_docs_packages() {
    local tools=$target/docs requirements=proto/examples/python/requirements.txt
    local kafka_requirements=cluster-tests/clients/kafka/requirements.txt inputs
    inputs=$(declare -f download_docs_packages && cat "$requirements" "$kafka_requirements")
    if [ "$inputs" = "$(cat "$tools/installed.txt" 2>/dev/null)" ]; then
        return
    fi
    rm -rf "$tools/wheels" "$tools/grpcurl" "$tools/bin" "$tools/go-program"
    mkdir -p "$tools/bin" "$tools/go-program"

    "$target/kafka-python/bin/python" -m pip download --quiet --disable-pip-version-check --dest "$tools/wheels" \
        --constraint "$kafka_requirements" --requirement "$requirements" confluent-kafka

    # Compiling grpcurl takes minutes, so a prebuilt one is preferred.
    if command -v grpcurl >/dev/null; then
        ln -s "$(command -v grpcurl)" "$tools/bin/grpcurl"
    elif command -v micromamba >/dev/null &&
        micromamba create --quiet --yes --prefix "$tools/grpcurl" --channel conda-forge grpcurl; then
        ln -s "$tools/grpcurl/bin/grpcurl" "$tools/bin/grpcurl"
    else
        GOBIN=$tools/bin go install github.com/fullstorydev/grpcurl/cmd/grpcurl@v1.9.4
    fi

    # Building a program that imports gRPC also fills the build cache. A page's `@latest` resolves to these versions.
    (
        export GOMODCACHE=$tools/go-modules GOBIN=$tools/go-program
        export GOFLAGS="$(go env GOFLAGS) -modcacherw"
        cd "$tools/go-program"
        go install google.golang.org/protobuf/cmd/protoc-gen-go@v1.36.12
        go install google.golang.org/grpc/cmd/protoc-gen-go-grpc@v1.6.2
        go mod init program 2>/dev/null
        go mod edit -require google.golang.org/grpc@v1.86.0 -require google.golang.org/protobuf@v1.36.12
        printf 'package program\nimport _ "google.golang.org/grpc"\n' >program.go
        go mod tidy
        go build
    ) 2> >(grep -v '^go: downloading' >&2)
    echo "$inputs" >"$tools/installed.txt"
}

# Fails unless the clone has every released commit.
require_history() {
    local version commit
    while read -r version commit; do
        git merge-base --is-ancestor "$commit" HEAD 2>/dev/null ||
            fail "the history lacks release $version ($commit). If the clone is shallow, run git fetch --unshallow"
    done < <(releases)
}

# For .ci/lint: ruff and mypy in target/lint, and shellcheck.
prepare_lint() {
    prepare_workflows
    with_lock lint create_virtual_environment "$target/lint" cluster-tests/lint/requirements.txt
}
