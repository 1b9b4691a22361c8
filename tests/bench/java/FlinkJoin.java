import java.io.IOException;
import java.time.Duration;
import java.util.List;
import org.apache.avro.io.BinaryDecoder;
import org.apache.avro.io.DecoderFactory;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.typeinfo.TypeInformation;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.connector.kafka.source.enumerator.initializer.OffsetsInitializer;
import org.apache.flink.connector.kafka.source.reader.deserializer.KafkaRecordDeserializationSchema;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.table.api.DataTypes;
import org.apache.flink.table.api.Schema;
import org.apache.flink.table.api.Table;
import org.apache.flink.table.api.bridge.java.StreamTableEnvironment;
import org.apache.flink.table.data.GenericRowData;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.data.StringData;
import org.apache.flink.table.data.TimestampData;
import org.apache.flink.table.runtime.typeutils.InternalTypeInfo;
import org.apache.flink.table.types.logical.RowType;
import org.apache.flink.util.Collector;
import org.apache.kafka.clients.consumer.ConsumerRecord;

/** An interval join of orders and payments in Flink SQL, into Cassandra: FlinkJoin JOB… PAYMENTS_TOPIC TABLE. */
public final class FlinkJoin {
  private static final Duration LATENESS = Duration.ofMinutes(1);
  private static final String JOINED =
      """
      SELECT store, amount, orders.event_time FROM orders LEFT JOIN payments ON orders.order_id = payments.order_id
        AND payments.event_time BETWEEN orders.event_time AND orders.event_time + INTERVAL '15' MINUTE""";
  private static final String PAID =
      """
      SELECT store, window_start, COUNT(*) AS orders, COUNT(amount) AS paid, SUM(amount) AS revenue
      FROM TABLE(TUMBLE(TABLE joined, DESCRIPTOR(event_time), INTERVAL '10' MINUTE))
      GROUP BY store, window_start, window_end""";

  public static void main(String[] args) throws Exception {
    Job job = Job.parse(args);
    StreamExecutionEnvironment environment = job.environment(Job.BACKLOG_CHECKPOINT_MILLIS);
    StreamTableEnvironment tables = StreamTableEnvironment.create(environment);
    tables.getConfig().set("table.local-time-zone", "UTC");
    for (String name : List.of("orders", "payments")) {
      boolean isOrders = name.equals("orders");
      KafkaSource<RowData> source =
          job.<RowData>source(isOrders ? job.topic() : args[Job.ARGUMENTS])
              .setDeserializer(new Deserializer(isOrders))
              .setBounded(OffsetsInitializer.latest())
              .build();
      WatermarkStrategy<RowData> watermarks =
          WatermarkStrategy.<RowData>forBoundedOutOfOrderness(LATENESS)
              .withTimestampAssigner((event, time) -> event.getTimestamp(2, 3).getMillisecond());
      tables.createTemporaryView(
          name,
          environment.fromSource(source, watermarks, name),
          Schema.newBuilder().watermark("event_time", "SOURCE_WATERMARK()").build());
    }
    tables.createTemporaryView("joined", tables.sqlQuery(JOINED));
    Table result = tables.sqlQuery(PAID);
    List<String> columns = List.copyOf(result.getResolvedSchema().getColumnNames());
    tables
        .toChangelogStream(result)
        .map(new Upserts())
        .sinkTo(new CassandraSink(job, List.of(new CassandraSink.Table(args[Job.ARGUMENTS + 1], 1, 2, columns)), 0));
    environment.execute();
    System.exit(0);
  }

  /** Decodes an order or a payment into Flink's internal rows, and leaves out ticks. */
  public static final class Deserializer implements KafkaRecordDeserializationSchema<RowData> {
    private static final int FRAME = 5;

    private final boolean isOrders;
    private transient BinaryDecoder decoder;

    Deserializer(boolean isOrders) {
      this.isOrders = isOrders;
    }

    @Override
    public void deserialize(ConsumerRecord<byte[], byte[]> record, Collector<RowData> out) throws IOException {
      byte[] data = record.value();
      if (data == null) {
        return;
      }
      if (decoder == null) {
        Job.logReading(record);
      }
      decoder = DecoderFactory.get().binaryDecoder(data, FRAME, data.length - FRAME, decoder);
      StringData orderId = readText();
      Object second = isOrders ? readText() : (Object) decoder.readDouble();
      out.collect(GenericRowData.of(orderId, second, TimestampData.fromEpochMillis(decoder.readLong())));
    }

    private StringData readText() throws IOException {
      byte[] text = new byte[decoder.readInt()];
      decoder.readFixed(text);
      return StringData.fromBytes(text);
    }

    @Override
    public TypeInformation<RowData> getProducedType() {
      return InternalTypeInfo.of(
          (RowType)
              DataTypes.ROW(
                      DataTypes.FIELD("order_id", DataTypes.STRING().notNull()),
                      isOrders
                          ? DataTypes.FIELD("store", DataTypes.STRING().notNull())
                          : DataTypes.FIELD("amount", DataTypes.DOUBLE().notNull()),
                      DataTypes.FIELD("event_time", DataTypes.TIMESTAMP(3).notNull()))
                  .getLogicalType());
    }
  }
}
