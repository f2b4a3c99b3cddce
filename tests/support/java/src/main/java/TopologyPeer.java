import com.fasterxml.jackson.databind.JsonNode;
import com.fasterxml.jackson.databind.ObjectMapper;
import com.fasterxml.jackson.databind.node.ArrayNode;
import com.fasterxml.jackson.databind.node.ObjectNode;
import java.io.File;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.time.Duration;
import java.util.Properties;
import org.apache.kafka.common.serialization.Serde;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.common.utils.Bytes;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.StreamsConfig;
import org.apache.kafka.streams.TopologyTestDriver;
import org.apache.kafka.streams.kstream.Consumed;
import org.apache.kafka.streams.kstream.EmitStrategy;
import org.apache.kafka.streams.kstream.Grouped;
import org.apache.kafka.streams.kstream.JoinWindows;
import org.apache.kafka.streams.kstream.Joined;
import org.apache.kafka.streams.kstream.KGroupedStream;
import org.apache.kafka.streams.kstream.KStream;
import org.apache.kafka.streams.kstream.KTable;
import org.apache.kafka.streams.kstream.Materialized;
import org.apache.kafka.streams.kstream.SessionWindows;
import org.apache.kafka.streams.kstream.StreamJoined;
import org.apache.kafka.streams.kstream.TimeWindows;
import org.apache.kafka.streams.kstream.Windowed;
import org.apache.kafka.streams.processor.api.Processor;
import org.apache.kafka.streams.processor.api.Record;
import org.apache.kafka.streams.state.SessionStore;
import org.apache.kafka.streams.state.Stores;
import org.apache.kafka.streams.state.WindowStore;

/**
 * Runs joins and aggregations in Kafka Streams' TopologyTestDriver, with its default stores and no cache.
 *
 * <p>Arguments: a JSON file of runs, the file to write, a state folder. A run has {@code steps}, which
 * tests/support/interop/topologies/cases.py describes, and {@code records}, each a topic, a key, a time and a value. For each
 * record of each run, the output lists the results that it caused: a key, a time and a value. Keys are strings and
 * values are JSON objects. A join's value has the fields of both sides.
 */
public final class TopologyPeer {
  static final ObjectMapper MAPPER = new ObjectMapper();
  static final Serde<String> KEYS = Serdes.String();
  static final Serde<JsonNode> VALUES =
      Serdes.serdeFrom((topic, value) -> write(value), (topic, bytes) -> read(bytes));

  private final StreamsBuilder builder = new StreamsBuilder();
  private ArrayNode results;

  public static void main(String[] arguments) throws IOException {
    ArrayNode all = MAPPER.createArrayNode();
    for (JsonNode run : MAPPER.readTree(new File(arguments[0]))) {
      all.add(new TopologyPeer().run(run, new File(arguments[2], "run-" + all.size())));
    }
    MAPPER.writeValue(new File(arguments[1]), all);
  }

  private ArrayNode run(JsonNode run, File state) {
    build(run.get("steps"));
    Properties settings = new Properties();
    settings.put(StreamsConfig.APPLICATION_ID_CONFIG, "peer");
    settings.put(StreamsConfig.STATE_DIR_CONFIG, state.getPath());
    settings.put(StreamsConfig.STATESTORE_CACHE_MAX_BYTES_CONFIG, 0);
    // By default, closed windows are looked for once per second of the wall clock.
    settings.put(StreamsConfig.InternalConfig.EMIT_INTERVAL_MS_KSTREAMS_OUTER_JOIN_SPURIOUS_RESULTS_FIX, 0L);
    settings.put(StreamsConfig.InternalConfig.EMIT_INTERVAL_MS_KSTREAMS_WINDOWED_AGGREGATION, 0L);
    ArrayNode byRecord = MAPPER.createArrayNode();
    try (TopologyTestDriver driver = new TopologyTestDriver(builder.build(), settings)) {
      for (JsonNode record : run.get("records")) {
        results = byRecord.addArray();
        driver
            .createInputTopic(record.get(0).asText(), KEYS.serializer(), VALUES.serializer())
            .pipeInput(record.get(1).textValue(), record.get(3).isNull() ? null : record.get(3), record.get(2).asLong());
      }
    }
    return byRecord;
  }

  private void build(JsonNode steps) {
    if (steps.get(0).has("table")) {
      KTable<String, JsonNode> rows = table(steps.get(0));
      for (int at = 1; at < steps.size(); at++) {
        rows = joinTables(rows, steps.get(at));
      }
      collect(rows.toStream());
      return;
    }
    KStream<String, JsonNode> rows = stream(steps.get(0));
    for (int at = 1; at < steps.size(); at++) {
      JsonNode step = steps.get(at);
      if (step.has("on")) {
        rows = rows.selectKey((key, value) -> value.path(step.get("on").asText()).textValue());
      }
      if (step.has("group")) {
        collect(aggregate(rows.groupByKey(Grouped.with(KEYS, VALUES)), step.get("group")).toStream());
        return;
      }
      rows = step.has("table") ? lookUp(rows, step) : joinStreams(rows, step);
    }
    collect(rows);
  }

  /** SQL has no row for a stream's record without a value. */
  private KStream<String, JsonNode> stream(JsonNode step) {
    return builder.stream(step.get("stream").asText(), Consumed.with(KEYS, VALUES)).filter((key, value) -> value != null);
  }

  private KTable<String, JsonNode> table(JsonNode step) {
    String topic = step.get("table").asText();
    if (!step.has("history")) {
      return builder.table(topic, Consumed.with(KEYS, VALUES));
    }
    return builder.table(
        topic,
        Consumed.with(KEYS, VALUES),
        Materialized.<String, JsonNode>as(Stores.persistentVersionedKeyValueStore(topic, millis(step, "history"))));
  }

  private KStream<String, JsonNode> lookUp(KStream<String, JsonNode> left, JsonNode step) {
    Joined<String, JsonNode, JsonNode> serdes = Joined.with(KEYS, VALUES, VALUES);
    return step.get("kind").asText().equals("LEFT")
        ? left.leftJoin(table(step), TopologyPeer::both, serdes)
        : left.join(table(step), TopologyPeer::both, serdes);
  }

  private KStream<String, JsonNode> joinStreams(KStream<String, JsonNode> left, JsonNode step) {
    KStream<String, JsonNode> right = stream(step);
    Duration before = millis(step, "before");
    Duration after = millis(step, "after");
    JoinWindows widest = windows(before.plus(after), step);
    JoinWindows windows = widest.before(before).after(after);
    StreamJoined<String, JsonNode, JsonNode> serdes = StreamJoined.with(KEYS, VALUES, VALUES);
    return switch (step.get("kind").asText()) {
      case "LEFT" -> left.leftJoin(right, TopologyPeer::both, windows, serdes);
      case "RIGHT" -> right.leftJoin(left, TopologyPeer::both, widest.before(after).after(before), serdes);
      case "FULL" -> left.outerJoin(right, TopologyPeer::both, windows, serdes);
      default -> left.join(right, TopologyPeer::both, windows, serdes);
    };
  }

  /** Only the deprecated form has no grace period, and emits unmatched rows at once. */
  @SuppressWarnings("deprecation")
  private static JoinWindows windows(Duration reach, JsonNode step) {
    return step.hasNonNull("grace")
        ? JoinWindows.ofTimeDifferenceAndGrace(reach, millis(step, "grace"))
        : JoinWindows.of(reach);
  }

  private KTable<String, JsonNode> joinTables(KTable<String, JsonNode> left, JsonNode step) {
    KTable<String, JsonNode> right = table(step);
    String kind = step.get("kind").asText();
    if (step.has("on")) {
      String column = step.get("on").asText();
      return kind.equals("LEFT")
          ? left.leftJoin(right, (JsonNode row) -> row.path(column).textValue(), TopologyPeer::both, Materialized.with(KEYS, VALUES))
          : left.join(right, (JsonNode row) -> row.path(column).textValue(), TopologyPeer::both, Materialized.with(KEYS, VALUES));
    }
    return switch (kind) {
      case "LEFT" -> left.leftJoin(right, TopologyPeer::both);
      case "RIGHT" -> right.leftJoin(left, TopologyPeer::both);
      case "FULL" -> left.outerJoin(right, TopologyPeer::both);
      default -> left.join(right, TopologyPeer::both);
    };
  }

  private static KTable<?, JsonNode> aggregate(KGroupedStream<String, JsonNode> groups, JsonNode window) {
    EmitStrategy emit = window.path("final").asBoolean() ? EmitStrategy.onWindowClose() : EmitStrategy.onWindowUpdate();
    if (window.has("size")) {
      TimeWindows windows = TimeWindows.ofSizeAndGrace(millis(window, "size"), millis(window, "grace"));
      // With the default retention, the store drops some windows before their final results are emitted.
      Duration retention = Duration.ofDays(1);
      return groups
          .windowedBy(windows.advanceBy(millis(window, "advance")))
          .emitStrategy(emit)
          .aggregate(
              () -> totals(0, 0, 0),
              TopologyPeer::add,
              Materialized.<String, JsonNode, WindowStore<Bytes, byte[]>>with(KEYS, VALUES).withRetention(retention));
    }
    if (window.has("gap")) {
      // With the default of gap plus grace, the store drops a session in the last millisecond in which it is open.
      Duration retention = millis(window, "gap").plus(millis(window, "grace")).plusMillis(1);
      return groups
          .windowedBy(SessionWindows.ofInactivityGapAndGrace(millis(window, "gap"), millis(window, "grace")))
          .emitStrategy(emit)
          .aggregate(
              () -> totals(0, 0, 0),
              TopologyPeer::add,
              (key, one, other) -> merge(one, other),
              Materialized.<String, JsonNode, SessionStore<Bytes, byte[]>>with(KEYS, VALUES).withRetention(retention));
    }
    return groups.aggregate(() -> totals(0, 0, 0), TopologyPeer::add, Materialized.with(KEYS, VALUES));
  }

  /** COUNT(*), COUNT(c) and SUM(v). */
  private static JsonNode totals(long rows, long known, long total) {
    return MAPPER.createObjectNode().put("n", rows).put("known", known).put("total", total);
  }

  private static JsonNode add(String key, JsonNode row, JsonNode totals) {
    return merge(totals, totals(1, row.hasNonNull("c") ? 1 : 0, row.path("v").asLong()));
  }

  private static JsonNode merge(JsonNode one, JsonNode other) {
    return totals(
        one.get("n").asLong() + other.get("n").asLong(),
        one.get("known").asLong() + other.get("known").asLong(),
        one.get("total").asLong() + other.get("total").asLong());
  }

  private static JsonNode both(JsonNode left, JsonNode right) {
    ObjectNode row = MAPPER.createObjectNode();
    for (JsonNode side : new JsonNode[] {left, right}) {
      if (side != null) {
        row.setAll((ObjectNode) side);
      }
    }
    return row;
  }

  private <K> void collect(KStream<K, JsonNode> rows) {
    rows.process(() -> new Collector<K>());
  }

  private final class Collector<K> implements Processor<K, JsonNode, Void, Void> {
    @Override
    public void process(Record<K, JsonNode> record) {
      ArrayNode result = results.addArray();
      if (record.key() instanceof Windowed<?> key) {
        result.addArray().add((String) key.key()).add(key.window().start()).add(key.window().end());
      } else {
        result.add((String) record.key());
      }
      result.add(record.timestamp()).add(record.value());
    }
  }

  private static Duration millis(JsonNode step, String name) {
    return Duration.ofMillis(step.get(name).asLong());
  }

  private static byte[] write(JsonNode value) {
    try {
      return value == null ? null : MAPPER.writeValueAsBytes(value);
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
  }

  private static JsonNode read(byte[] bytes) {
    try {
      return bytes == null ? null : MAPPER.readTree(bytes);
    } catch (IOException error) {
      throw new UncheckedIOException(error);
    }
  }
}
