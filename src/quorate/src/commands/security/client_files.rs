//! Writes the credentials directories of nodes and clients, including settings for Java and librdkafka (SEC-1).

use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;

use quorate_net::tls::{CA_FILE, CERTIFICATE_FILE, KEY_FILE, LOGIN_FILE};

const JAVA_FILE: &str = "client.properties";
const LIBRDKAFKA_FILE: &str = "librdkafka.conf";

/// Creates a directory that only its owner can access.
pub(crate) fn create_folder(folder: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(folder)
}

/// Replaces a file atomically, unless it already has this content. Only certificates are readable by other users.
pub(crate) fn write_file(folder: &Path, name: &str, content: &[u8]) -> io::Result<()> {
    let path = folder.join(name);
    let temporary_path = folder.join(format!(".{name}.new"));
    if fs::read(&path).is_ok_and(|old| old == content) {
        return Ok(());
    }

    create_folder(folder)?;
    let mode = if name.ends_with(".crt") { 0o644 } else { 0o600 };
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(mode)
        .open(&temporary_path)?;
    file.write_all(content)?;
    file.sync_all()?;

    fs::rename(temporary_path, path)
}

/// Escapes a value for a Java properties file.
fn property(text: &str) -> String {
    let escapes = text.encode_utf16().map(|unit| match u8::try_from(unit) {
        Ok(b'\n') => "\\n".to_owned(),
        Ok(b'\\') => "\\\\".to_owned(),
        Ok(plain @ b' '..=b'~') => char::from(plain).to_string(),
        _ => format!("\\u{unit:04x}"),
    });
    escapes.collect()
}

/// Writes the Kafka client settings for the credentials in a directory. The Java settings embed the certificates and
/// the key, so they work wherever they are copied.
pub(crate) fn write_kafka_settings(folder: &Path) -> io::Result<()> {
    let read = |name| fs::read_to_string(folder.join(name)).ok();
    let absolute_folder = std::path::absolute(folder)?;
    let path = |name| absolute_folder.join(name).display().to_string();
    let login = read(LOGIN_FILE);

    let protocol = format!(
        "security.protocol={}",
        if login.is_some() { "SASL_SSL" } else { "SSL" }
    );
    let mut java = vec![protocol.clone()];
    let mut librdkafka = vec![protocol];

    if let Some(authorities) = read(CA_FILE) {
        java.push("ssl.truststore.type=PEM".to_owned());
        java.push(format!(
            "ssl.truststore.certificates={}",
            property(&authorities)
        ));
        librdkafka.push(format!("ssl.ca.location={}", path(CA_FILE)));
    }

    if let (Some(chain), Some(key)) = (read(CERTIFICATE_FILE), read(KEY_FILE)) {
        java.push("ssl.keystore.type=PEM".to_owned());
        java.push(format!(
            "ssl.keystore.certificate.chain={}",
            property(&chain)
        ));
        java.push(format!("ssl.keystore.key={}", property(&key)));
        librdkafka.push(format!(
            "ssl.certificate.location={}",
            path(CERTIFICATE_FILE)
        ));
        librdkafka.push(format!("ssl.key.location={}", path(KEY_FILE)));
    }

    if let Some((user, password)) = login
        .as_deref()
        .and_then(|line| line.trim().split_once(':'))
    {
        let quote = |text: &str| property(&text.replace('\\', "\\\\").replace('"', "\\\""));
        let module = "org.apache.kafka.common.security.scram.ScramLoginModule";
        java.push("sasl.mechanism=SCRAM-SHA-512".to_owned());
        java.push(format!(
            "sasl.jaas.config={module} required username=\"{}\" password=\"{}\";",
            quote(user),
            quote(password)
        ));
        librdkafka.push("sasl.mechanism=SCRAM-SHA-512".to_owned());
        librdkafka.extend([
            format!("sasl.username={user}"),
            format!("sasl.password={password}"),
        ]);
    }

    write_file(folder, JAVA_FILE, (java.join("\n") + "\n").as_bytes())?;
    write_file(
        folder,
        LIBRDKAFKA_FILE,
        (librdkafka.join("\n") + "\n").as_bytes(),
    )
}
