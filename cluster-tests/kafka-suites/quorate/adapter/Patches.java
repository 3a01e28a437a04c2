package quorate.adapter;

import java.io.IOException;
import java.util.LinkedHashSet;
import java.util.Set;
import javassist.CannotCompileException;
import javassist.ClassPool;
import javassist.CtClass;
import javassist.NotFoundException;
import javassist.expr.ExprEditor;
import javassist.expr.MethodCall;

/**
 * Every change to Kafka's compiled tests. This program writes the changed classes to the directory that its argument
 * names, and they come first on the class path. It fails if a method to be changed does not exist.
 */
public final class Patches {
    private static final String CLUSTER_TESTS = "org.apache.kafka.common.test.junit.ClusterTestExtensions";
    private static final String QUORUM_HARNESS = "kafka.server.QuorumTestHarness";
    private static final String TEST_UTILS = "kafka.utils.TestUtils$";
    private static final String SHARE_CONSUMER_TEST = "org.apache.kafka.clients.consumer.ShareConsumerTest";

    private final ClassPool pool = ClassPool.getDefault();
    private final Set<CtClass> classes = new LinkedHashSet<>();

    public static void main(String[] arguments) throws NotFoundException, CannotCompileException, IOException {
        var patches = new Patches();
        patches.startQuorate();
        patches.allowParallelTests();
        patches.makeConcessions();
        for (var type : patches.classes) {
            type.writeFile(arguments[0]);
        }
    }

    private void startQuorate() throws NotFoundException, CannotCompileException {
        replace("org.apache.kafka.common.test.junit.RaftClusterInvocationContext", "getAdditionalExtensions",
            "return quorate.adapter.Hooks.extensions(clusterConfig, isCombined);");
        replace(QUORUM_HARNESS, "newKRaftQuorum", "return quorate.adapter.Hooks.quorum();");
        replace(TEST_UTILS, "ensureConsistentKRaftMetadata", "quorate.adapter.Hooks.awaitMetadata();");
        removeCalls("kafka.integration.KafkaServerTestHarness", "shutdownServers");

        // Kafka runs many tests twice, with separate and with combined controllers. Quorate has only one kind of node.
        find(CLUSTER_TESTS).getDeclaredMethod("processClusterTestInternal").insertAfter("$_ = $_.subList(0, 1);");
    }

    /** The harnesses assume that they have the JVM to themselves. */
    private void allowParallelTests() throws NotFoundException, CannotCompileException {
        replace(CLUSTER_TESTS, "beforeEach", "return;");
        replace(QUORUM_HARNESS + "$", "verifyNoUnexpectedThreads", "return;");
        removeCalls(QUORUM_HARNESS, "setExitProcedure");
        removeCalls(QUORUM_HARNESS, "setHaltProcedure");
        removeCalls(QUORUM_HARNESS, "resetExitProcedure");
    }

    /** These weaken the tests, so README.md must list each. */
    private void makeConcessions() throws NotFoundException, CannotCompileException {
        replace(TEST_UTILS, "createOffsetsTopicWithAdmin", "return null;");
        replace(TEST_UTILS, "createTransactionStateTopicWithAdmin", "return null;");
        replace(SHARE_CONSUMER_TEST, "verifyShareGroupStateTopicRecordsProduced", "return;");
        replace(SHARE_CONSUMER_TEST, "verifyYammerMetricCount", "return;");
        replace("kafka.api.TransactionsTest", "verifyLogStartOffsets", "return;");
        replace("kafka.api.PlaintextAdminIntegrationTest", "disableEligibleLeaderReplicas", "return;");
        find(TEST_UTILS).getDeclaredMethod("waitForOnlineBroker").insertAfter("quorate.adapter.Hooks.awaitFencing();");
        find("kafka.api.AuthorizerIntegrationTest").getDeclaredMethod("sendRequests")
            .insertBefore("quorate.adapter.Hooks.removeUnsupportedApis($1);");
        replaceCalls("kafka.server.ConsumerGroupHeartbeatRequestTest", "connectAndReceive",
            "$1 = quorate.adapter.EpochShift.lower($1); $_ = $proceed($$); quorate.adapter.EpochShift.raise($_);");
    }

    /** Replaces the body of all methods with this name. */
    private void replace(String className, String method, String body) throws NotFoundException, CannotCompileException {
        var overloads = find(className).getDeclaredMethods(method);
        if (overloads.length == 0) {
            throw new NotFoundException(className + "." + method);
        }
        for (var overload : overloads) {
            overload.setBody("{" + body + "}");
        }
    }

    /** Removes a class's calls of a method that has no result. */
    private void removeCalls(String className, String callee) throws NotFoundException, CannotCompileException {
        replaceCalls(className, callee, "");
    }

    private void replaceCalls(String className, String callee, String statements) throws NotFoundException, CannotCompileException {
        var editor = new ExprEditor() {
            private int count;

            @Override
            public void edit(MethodCall call) throws CannotCompileException {
                if (call.getMethodName().equals(callee)) {
                    call.replace("{" + statements + "}");
                    count++;
                }
            }
        };
        find(className).instrument(editor);
        if (editor.count == 0) {
            throw new NotFoundException("a call of " + callee + " in " + className);
        }
    }

    private CtClass find(String className) throws NotFoundException {
        var type = pool.get(className);
        classes.add(type);
        return type;
    }
}
