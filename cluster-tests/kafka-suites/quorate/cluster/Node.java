package quorate.cluster;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.HttpURLConnection;
import java.net.InetAddress;
import java.net.Socket;
import java.net.URI;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.TreeMap;
import org.apache.kafka.common.requests.AbstractRequest;
import org.apache.kafka.common.requests.AbstractResponse;
import org.apache.kafka.server.IntegrationTestUtils;

/** One `quorate server` process. It keeps its ports and its data when it restarts. */
public final class Node {
    /** The listener on which Kafka's tests of ACLs are a super user. */
    public static final String SUPER_USER_LISTENER = "BROKER";

    private static final int TIMEOUT_MS = 30_000;

    private final int id;
    private final Path directory;
    private final int port = Ports.next();
    private final int internalPort = Ports.next();
    private final Map<String, String> settings = new TreeMap<>();
    /** By listener name. It is empty unless the node enforces ACLs. */
    private final Map<String, Relay> relays = new TreeMap<>();
    private volatile Process process;

    Node(int id, Path directory) {
        this.id = id;
        this.directory = directory;
    }

    public int id() {
        return id;
    }

    /** Returns the port for a listener of Kafka's tests. Without ACLs, all listeners share one port. */
    public int port(String listener) {
        return relays.isEmpty() ? port : relays.get(listener).port();
    }

    public boolean isRunning() {
        return process != null;
    }

    /** Sends a request as a super user, on a new connection. */
    public <T extends AbstractResponse> T send(AbstractRequest request) {
        try (var socket = new Socket(InetAddress.getLoopbackAddress(), port(SUPER_USER_LISTENER))) {
            socket.setSoTimeout(TIMEOUT_MS);
            return IntegrationTestUtils.sendAndReceive(request, socket);
        } catch (IOException e) {
            throw new UncheckedIOException("node " + id + " did not respond to " + request.apiKey(), e);
        }
    }

    /** Sets the settings for the next start. */
    void configure(Settings settings) {
        this.settings.clear();
        this.settings.putAll(settings.forNode());
        if (settings.hasAcls() && relays.isEmpty()) {
            relays.put(SUPER_USER_LISTENER, new Relay(Credentials.SUPER_USER));
            relays.put("CLIENT", new Relay(Credentials.CLIENT));
        }
    }

    void start(Node voter) {
        settings.put("node-id", String.valueOf(id));
        settings.put("data-dir", file("data").toString());
        settings.put("controllers", voter.id + "@127.0.0.1:" + voter.internalPort);
        settings.put("listen", address());
        settings.put("advertise", "localhost:" + port);
        settings.put("internal-listen", "127.0.0.1:" + internalPort);
        settings.put("kafka-listen", kafkaListeners());
        if (!relays.isEmpty()) {
            settings.put("tls-dir", Credentials.directory(Credentials.NODE).toString());
        }

        var lines = new ArrayList<String>();
        settings.forEach((name, value) -> lines.add("\"%s\" = \"%s\"".formatted(name, value)));
        try {
            Files.write(file("toml"), lines);
            process = Program.command("server", "--config", file("toml").toString())
                .redirectOutput(ProcessBuilder.Redirect.appendTo(file("log").toFile()))
                .start();
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }

    private String kafkaListeners() {
        var listeners = new ArrayList<String>();
        relays.forEach((name, relay) ->
            listeners.add("%s=127.0.0.1:%d@localhost:%d".formatted(name, relay.nodePort(), relay.port())));
        return listeners.isEmpty() ? "none" : String.join(",", listeners);
    }

    /** Shuts the node down cleanly. */
    void stop() {
        var stopping = process;
        process = null;
        stopping.destroy();
        Wait.until("node " + id + " to stop", () -> !stopping.isAlive());
    }

    void close() {
        if (process != null) {
            process.destroyForcibly().onExit().join();
            process = null;
        }
        relays.values().forEach(Relay::close);
    }

    /** Returns whether the process has ended although nobody stopped it. */
    boolean hasCrashed() {
        var process = this.process;
        return process != null && !process.isAlive();
    }

    boolean isReady() {
        if (hasCrashed()) {
            throw new IllegalStateException("node " + id + " has exited");
        }
        try {
            get("/readyz");
            return true;
        } catch (IOException e) {
            return false;
        }
    }

    /** Returns the index of the last entry of the metadata log that the node has applied. */
    long appliedIndex() {
        return metric("quorate_raft_applied_index");
    }

    /** Returns the value of a series, whose name includes its labels. */
    public long metric(String series) {
        var prefix = series + " ";
        try {
            var sample = get("/metrics").lines().filter(line -> line.startsWith(prefix)).findFirst();
            var line = sample.orElseThrow(() -> new IllegalStateException("node " + id + " has no metric " + series));
            return (long) Double.parseDouble(line.substring(prefix.length()));
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }

    private String get(String path) throws IOException {
        var connection = (HttpURLConnection) URI.create("http://" + address() + path).toURL().openConnection();
        connection.setReadTimeout(TIMEOUT_MS);
        try {
            return new String(connection.getInputStream().readAllBytes());
        } finally {
            connection.disconnect();
        }
    }

    String address() {
        return "127.0.0.1:" + port;
    }

    List<String> log() {
        try {
            return Files.exists(file("log")) ? new String(Files.readAllBytes(file("log"))).lines().toList() : List.of();
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }

    private Path file(String extension) {
        return directory.resolve("node-" + id + "." + extension);
    }
}
