package quorate.cluster;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Path;
import java.util.HashMap;
import java.util.Map;
import javax.net.ssl.SSLSocketFactory;
import org.apache.kafka.common.config.AbstractConfig;
import org.apache.kafka.common.config.ConfigDef;
import org.apache.kafka.common.security.ssl.DefaultSslEngineFactory;
import org.apache.kafka.common.utils.Utils;

/** The certificates that all clusters with ACLs share. The principals have the names that Kafka's tests expect. */
final class Credentials {
    static final String NODE = "localhost";
    static final String SUPER_USER = "broker";
    static final String CLIENT = "client";

    private static final Map<String, SSLSocketFactory> SOCKET_FACTORIES = new HashMap<>();
    private static Path root;

    private Credentials() {}

    static synchronized Path directory(String name) {
        if (root == null) {
            var path = Program.temporaryDirectory().resolve("certs");
            Program.run("cert", "create", path.toString(), "--node", NODE, "--admin", SUPER_USER, "--client", CLIENT);
            root = path;
        }
        return root.resolve(name);
    }

    /** Returns a factory for connections that present this principal's certificate. */
    static synchronized SSLSocketFactory socketFactory(String principal) {
        return SOCKET_FACTORIES.computeIfAbsent(principal, Credentials::load);
    }

    private static SSLSocketFactory load(String principal) {
        try (var factory = new DefaultSslEngineFactory()) {
            var properties = Utils.loadProps(directory(principal).resolve("client.properties").toString());
            factory.configure(new AbstractConfig(new ConfigDef().withClientSslSupport(), properties, false).values());
            return factory.sslContext().getSocketFactory();
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }
}
