package quorate.adapter;

import java.util.Collection;
import java.util.HashMap;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import kafka.network.SocketServer;
import kafka.server.ControllerServer;
import org.apache.kafka.common.Uuid;
import org.apache.kafka.common.internals.Plugin;
import org.apache.kafka.common.network.ListenerName;
import org.apache.kafka.controller.Controller;
import org.apache.kafka.controller.ControllerRequestContext;
import org.apache.kafka.controller.ResultOrError;
import org.apache.kafka.server.authorizer.Authorizer;
import quorate.cluster.Cluster;
import scala.Option;

/** The tests' `ControllerServer`. Any node serves the requests that they send to it. */
record FakeController(Cluster cluster) {
    ControllerServer asServer() {
        return Fake.of(ControllerServer.class, this);
    }

    Option<Plugin<Authorizer>> authorizerPlugin() {
        return FakeAuthorizer.plugin(cluster);
    }

    SocketServer socketServer() {
        return Fake.of(SocketServer.class, this);
    }

    int boundPort(ListenerName listener) {
        return cluster.anyRunningNode().port(listener.value());
    }

    Controller controller() {
        return Fake.of(Controller.class, this);
    }

    boolean isActive() {
        return true;
    }

    CompletableFuture<Map<String, Uuid>> findAllTopicIds(ControllerRequestContext context) {
        cluster.awaitMetadata();
        var ids = new HashMap<String, Uuid>();
        cluster.metadata(cluster.anyRunningNode()).data().topics().forEach(topic -> ids.put(topic.name(), topic.topicId()));
        return CompletableFuture.completedFuture(ids);
    }

    CompletableFuture<Map<String, ResultOrError<Uuid>>> findTopicIds(ControllerRequestContext context, Collection<String> names) {
        var ids = findAllTopicIds(context).join();
        var results = new HashMap<String, ResultOrError<Uuid>>();
        names.forEach(name -> results.put(name, ResultOrError.of(ids.get(name))));
        return CompletableFuture.completedFuture(results);
    }
}
