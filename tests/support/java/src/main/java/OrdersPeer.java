import java.math.BigDecimal;
import java.nio.ByteBuffer;
import java.util.List;
import java.util.Locale;
import org.apache.kafka.common.serialization.Serdes;
import org.apache.kafka.common.utils.Bytes;
import org.apache.kafka.streams.StreamsBuilder;
import org.apache.kafka.streams.kstream.Consumed;
import org.apache.kafka.streams.kstream.KStream;
import org.apache.kafka.streams.kstream.Produced;

/** The workloads over orders, for {@link KafkaStreamsPeer}. */
final class OrdersPeer {
  private OrdersPeer() {}

  public static final class Shipping {
    public String method;
    public String zip;
  }

  public static final class Order {
    public String id;
    public long customer;
    public String country;
    public BigDecimal amount;
    public double weight;
    public Shipping shipping;
    public List<String> tags;
    public String note;
    public long placed;
  }

  public static final class Weights extends KafkaStreamsPeer.State {
    public long N;
    public double TOTAL;

    Weights add(Order order) {
      N++;
      TOTAL += order.weight;
      return this;
    }

    @Override
    void write(ByteBuffer to) {
      to.putLong(N).putDouble(TOTAL);
    }

    @Override
    void read(ByteBuffer from) {
      N = from.getLong();
      TOTAL = from.getDouble();
    }

    @Override
    int size() {
      return 16;
    }
  }

  public static final class Amounts extends KafkaStreamsPeer.State {
    public long N;
    public BigDecimal TOTAL = BigDecimal.valueOf(0, 2);

    Amounts add(Order order) {
      N++;
      TOTAL = TOTAL.add(order.amount);
      return this;
    }

    @Override
    void write(ByteBuffer to) {
      to.putLong(N).putLong(TOTAL.movePointRight(2).longValueExact());
    }

    @Override
    void read(ByteBuffer from) {
      N = from.getLong();
      TOTAL = BigDecimal.valueOf(from.getLong(), 2);
    }

    @Override
    int size() {
      return 16;
    }
  }

  public static final class Label {
    public String SERIAL;
    public String REGION;
    public String METHOD;

    static Label of(Order order) {
      Label label = new Label();
      label.SERIAL = order.id.substring(2);
      label.REGION = order.country.toUpperCase(Locale.ROOT) + "-" + order.shipping.zip;
      label.METHOD = order.shipping.method.replace("_", " ");
      return label;
    }
  }

  static void build(StreamsBuilder builder, String workload, String topic, String application) {
    KStream<Bytes, Order> orders =
        builder.stream(topic, Consumed.with(Serdes.Bytes(), KafkaStreamsPeer.json(Order.class)));
    switch (workload) {
      case "orders-double" ->
          KafkaStreamsPeer.table(
              orders.filter((key, order) -> !order.country.toUpperCase(Locale.ROOT).equals("US")).groupByKey(),
              "weights",
              application + "-weights",
              Weights.class,
              Weights::new,
              (key, order, state) -> state.add(order));
      case "orders-decimal" ->
          KafkaStreamsPeer.table(
              orders.filter((key, order) -> !order.shipping.method.equals("pickup_point")).groupByKey(),
              "amounts",
              application + "-amounts",
              Amounts.class,
              Amounts::new,
              (key, order, state) -> state.add(order));
      case "orders-strings" ->
          orders
              .filter((key, order) -> order.weight >= 25)
              .mapValues(Label::of)
              .to(application + "-labels", Produced.with(Serdes.Bytes(), KafkaStreamsPeer.json(Label.class)));
      default -> throw new IllegalArgumentException("no such workload: " + workload);
    }
  }
}
