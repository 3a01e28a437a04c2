package quorate.adapter;

import org.apache.kafka.common.requests.AbstractRequest;
import org.apache.kafka.common.requests.AbstractResponse;
import org.apache.kafka.common.requests.ConsumerGroupHeartbeatRequest;
import org.apache.kafka.common.requests.ConsumerGroupHeartbeatResponse;

/**
 * The first member of a consumer group has epoch 2 in Kafka and epoch 1 in Quorate. The tests of heartbeats assert that
 * number first, so they see all member epochs raised by one. Zero and negative epochs are commands, and stay as they are.
 */
public final class EpochShift {
    private EpochShift() {}

    /** Returns a copy, because tests send the same request repeatedly. */
    public static AbstractRequest lower(AbstractRequest request) {
        if (request instanceof ConsumerGroupHeartbeatRequest heartbeat) {
            var data = heartbeat.data().duplicate();
            return new ConsumerGroupHeartbeatRequest(data.setMemberEpoch(shift(data.memberEpoch(), -1)), request.version());
        }
        return request;
    }

    public static void raise(AbstractResponse response) {
        if (response instanceof ConsumerGroupHeartbeatResponse heartbeat) {
            heartbeat.data().setMemberEpoch(shift(heartbeat.data().memberEpoch(), 1));
        }
    }

    private static int shift(int epoch, int distance) {
        return epoch > 0 ? epoch + distance : epoch;
    }
}
