package quorate.cluster;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import javax.net.ssl.SSLSocket;
import javax.net.ssl.SSLSocketFactory;
import org.apache.kafka.common.utils.Utils;

/**
 * Accepts plaintext connections, and forwards them to a node over TLS with a principal's certificate. In Kafka's tests
 * of ACLs, clients do not authenticate, and the listener to which they connect determines their principal.
 */
final class Relay {
    private static final int BACKLOG = 128;

    private final int nodePort = Ports.next();
    private final SSLSocketFactory socketFactory;
    private final ServerSocket listener;

    Relay(String principal) {
        socketFactory = Credentials.socketFactory(principal);
        try {
            listener = new ServerSocket(Ports.next(), BACKLOG, InetAddress.getLoopbackAddress());
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
        spawn(this::accept);
    }

    /** The port for clients. */
    int port() {
        return listener.getLocalPort();
    }

    /** The port on which the node must listen. */
    int nodePort() {
        return nodePort;
    }

    /** Stops accepting. Connections end when the node does. */
    void close() {
        Utils.closeQuietly(listener, "relay");
    }

    private void accept() {
        try {
            while (true) {
                var client = listener.accept();
                spawn(() -> forward(client));
            }
        } catch (IOException e) {
            // The relay has been closed.
        }
    }

    private void forward(Socket client) {
        try {
            var node = (SSLSocket) socketFactory.createSocket("localhost", nodePort);
            node.setTcpNoDelay(true);
            client.setTcpNoDelay(true);
            node.startHandshake();
            spawn(() -> copy(node, client));
            copy(client, node);
        } catch (IOException e) {
            Utils.closeQuietly(client, "client of a stopped node");
        }
    }

    private static void copy(Socket source, Socket destination) {
        try (source; destination) {
            source.getInputStream().transferTo(destination.getOutputStream());
        } catch (IOException e) {
            // One side has closed its connection, and the other now sees the same.
        }
    }

    private static void spawn(Runnable task) {
        var thread = new Thread(task, "relay");
        thread.setDaemon(true);
        thread.start();
    }
}
