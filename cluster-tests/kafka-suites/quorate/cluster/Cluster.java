package quorate.cluster;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Collection;
import java.util.List;
import java.util.Map;
import java.util.concurrent.ConcurrentSkipListMap;
import java.util.stream.Collectors;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.common.message.DescribeClusterRequestData;
import org.apache.kafka.common.requests.DescribeClusterRequest;
import org.apache.kafka.common.requests.DescribeClusterResponse;
import org.apache.kafka.common.requests.MetadataRequest;
import org.apache.kafka.common.requests.MetadataResponse;
import org.apache.kafka.common.utils.Utils;

/**
 * The nodes of one test.
 *
 * <p>Kafka's tests have a separate controller, which keeps running whichever brokers they stop. In Quorate, every node
 * is a broker. The cluster therefore has a single voter, which hands its vote to another node before it stops.
 */
public final class Cluster implements AutoCloseable {
    private static final ThreadLocal<Cluster> CURRENT = new ThreadLocal<>();

    private final Path directory = Program.temporaryDirectory();
    private final Map<Integer, Node> nodes = new ConcurrentSkipListMap<>();
    private Node voter;
    private boolean isBalancing = true;
    private Admin admin;

    /** Creates a cluster without nodes for the test that this thread is about to run. */
    public static Cluster open() {
        CURRENT.set(new Cluster());
        return CURRENT.get();
    }

    /** Returns the cluster of the test that this thread runs. */
    public static Cluster current() {
        return CURRENT.get();
    }

    /** Adds a stopped node, or changes the settings of a node for its next start. */
    public Node configure(int id, Settings settings) {
        var node = nodes.computeIfAbsent(id, key -> new Node(id, directory));
        node.configure(settings);
        return node;
    }

    /** Starts those of the nodes that are stopped. Waits until they are ready, unless the voter is still down. */
    public synchronized void start(Collection<Node> starting) {
        for (var node : starting) {
            if (voter == null) {
                voter = node;
            }
            if (!node.isRunning()) {
                node.start(voter);
            }
            if (node == voter) {
                Wait.until("the voter to be ready", voter::isReady);
            }
        }
        if (!voter.isRunning()) {
            return;
        }

        for (var node : runningNodes()) {
            Wait.until("node " + node.id() + " to be ready", node::isReady);
        }
        // The tests expect replicas and leaders to stay where they are.
        if (isBalancing && nodes.size() > 1) {
            Program.run("cluster", "set", "balance=off", "--bootstrap", voter.address());
            isBalancing = false;
        }
        awaitMetadata();
    }

    public synchronized void stop(Node node) {
        if (!node.isRunning()) {
            return;
        }

        var others = new ArrayList<>(runningNodes());
        others.remove(node);
        if (node == voter && !others.isEmpty()) {
            voter = others.get(others.size() - 1);
            Program.run("cluster", "voters", String.valueOf(voter.id()), "--bootstrap", voter.address());
        }
        node.stop();
    }

    /** Waits until all running nodes have applied the metadata that the voter has now. */
    public synchronized void awaitMetadata() {
        if (runningNodes().size() < 2 || !voter.isRunning()) {
            return;
        }

        long index = voter.appliedIndex();
        for (var node : runningNodes()) {
            Wait.until("node " + node.id() + " to apply entry " + index, () -> node == voter || node.appliedIndex() >= index);
        }
    }

    /** Waits until the nodes that have been stopped are fenced, which takes `broker-session-timeout`. */
    public void awaitFencing() {
        var request = new DescribeClusterRequest.Builder(new DescribeClusterRequestData()).build();
        Wait.until("the stopped nodes to be fenced", () -> {
            DescribeClusterResponse response = anyRunningNode().send(request);
            return response.nodes().keySet().stream().allMatch(id -> nodes.get(id).isRunning());
        });
        awaitMetadata();
    }

    /** Returns the metadata of all topics as this node knows it, or as another does if this one is stopped. */
    public MetadataResponse metadata(Node node) {
        var source = node.isRunning() ? node : anyRunningNode();
        return source.send(MetadataRequest.Builder.allTopics().build());
    }

    public Collection<Node> nodes() {
        return nodes.values();
    }

    public Node anyRunningNode() {
        return runningNodes().stream().findFirst().orElseThrow(() -> new IllegalStateException("no node is running"));
    }

    private List<Node> runningNodes() {
        return nodes().stream().filter(Node::isRunning).toList();
    }

    public String bootstrapServers(String listener) {
        return nodes().stream().map(node -> "localhost:" + node.port(listener)).collect(Collectors.joining(","));
    }

    /** Returns a super user's client, which is closed with the cluster. */
    public synchronized Admin admin() {
        if (admin == null) {
            admin = Admin.create(Map.of("bootstrap.servers", bootstrapServers(Node.SUPER_USER_LISTENER)));
        }
        return admin;
    }

    public Path directory() {
        return directory;
    }

    /** Returns whether a node has exited by itself or has logged a panic. No test may cause either. */
    public boolean hasCrashed() {
        return nodes().stream().anyMatch(node -> node.hasCrashed() || node.log().stream().anyMatch(line -> line.contains("panicked")));
    }

    /** Returns at most this many lines from the end of each node's log. */
    public String logs(int maxLines) {
        var text = new StringBuilder();
        for (var node : nodes()) {
            var lines = node.log();
            text.append("The log of node ").append(node.id()).append(":\n");
            lines.stream().skip(Math.max(0, lines.size() - maxLines)).forEach(line -> text.append(line).append('\n'));
        }
        return text.toString();
    }

    @Override
    public synchronized void close() {
        if (admin != null) {
            admin.close(Duration.ZERO);
        }
        nodes().forEach(Node::close);
        try {
            Utils.delete(directory.toFile());
        } catch (IOException e) {
            throw new UncheckedIOException(e);
        }
    }
}
