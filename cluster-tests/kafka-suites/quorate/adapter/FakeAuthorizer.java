package quorate.adapter;

import java.util.List;
import java.util.concurrent.CompletionStage;
import org.apache.kafka.clients.admin.Admin;
import org.apache.kafka.common.acl.AclBinding;
import org.apache.kafka.common.acl.AclBindingFilter;
import org.apache.kafka.common.internals.Plugin;
import org.apache.kafka.server.authorizer.AclCreateResult;
import org.apache.kafka.server.authorizer.AclDeleteResult;
import org.apache.kafka.server.authorizer.AuthorizableRequestContext;
import org.apache.kafka.server.authorizer.Authorizer;
import quorate.cluster.Cluster;
import scala.Option;

/** An `Authorizer` that manages the cluster's ACLs through a super user's admin client. It decides nothing. */
record FakeAuthorizer(Admin admin) {
    static Option<Plugin<Authorizer>> plugin(Cluster cluster) {
        var authorizer = Fake.of(Authorizer.class, new FakeAuthorizer(cluster.admin()));
        return Option.apply(Plugin.wrapInstance(authorizer, null, "authorizer.class.name"));
    }

    Iterable<AclBinding> acls(AclBindingFilter filter) throws Exception {
        return admin.describeAcls(filter).values().get();
    }

    List<CompletionStage<AclCreateResult>> createAcls(AuthorizableRequestContext context, List<AclBinding> bindings) {
        var results = admin.createAcls(bindings).values();
        return bindings.stream()
            .map(binding -> results.get(binding).thenApply(nothing -> AclCreateResult.SUCCESS).toCompletionStage())
            .toList();
    }

    List<CompletionStage<AclDeleteResult>> deleteAcls(AuthorizableRequestContext context, List<AclBindingFilter> filters) {
        return filters.stream().map(this::deleteMatching).toList();
    }

    private CompletionStage<AclDeleteResult> deleteMatching(AclBindingFilter filter) {
        return admin.deleteAcls(List.of(filter)).all().toCompletionStage()
            .thenApply(bindings -> new AclDeleteResult(bindings.stream().map(AclDeleteResult.AclBindingDeleteResult::new).toList()));
    }
}
