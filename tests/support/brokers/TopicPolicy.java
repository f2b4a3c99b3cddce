import java.util.Map;
import java.util.Set;
import org.apache.kafka.common.errors.PolicyViolationException;
import org.apache.kafka.server.policy.CreateTopicPolicy;

/** Limits topic settings in the ways that managed Kafka services do. */
public class TopicPolicy implements CreateTopicPolicy {
    private static final Set<String> FIXED = Set.of("segment.ms", "min.cleanable.dirty.ratio");

    @Override
    public void validate(RequestMetadata request) {
        if (request.topic().startsWith("__")) {
            return;
        }
        request.configs().forEach((name, value) -> {
            if (FIXED.contains(name)
                    || name.equals("segment.bytes") && Long.parseLong(value) < 52_428_800
                    || name.equals("max.message.bytes") && Long.parseLong(value) > 8_388_608) {
                throw new PolicyViolationException(name + "=" + value + " is not allowed");
            }
        });
    }

    @Override
    public void configure(Map<String, ?> configs) {}

    @Override
    public void close() {}
}
