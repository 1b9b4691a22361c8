import java.io.IOException;
import java.time.Duration;
import java.time.LocalDateTime;
import java.time.ZoneOffset;
import java.util.List;
import java.util.Map;
import org.apache.avro.io.BinaryDecoder;
import org.apache.avro.io.DecoderFactory;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.functions.MapFunction;
import org.apache.flink.api.common.typeinfo.TypeInformation;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.connector.kafka.source.enumerator.initializer.OffsetsInitializer;
import org.apache.flink.connector.kafka.source.reader.deserializer.KafkaRecordDeserializationSchema;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.table.api.DataTypes;
import org.apache.flink.table.api.Schema;
import org.apache.flink.table.api.Table;
import org.apache.flink.table.api.bridge.java.StreamTableEnvironment;
import org.apache.flink.table.connector.ChangelogMode;
import org.apache.flink.table.data.GenericRowData;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.data.TimestampData;
import org.apache.flink.table.runtime.typeutils.InternalTypeInfo;
import org.apache.flink.table.types.logical.RowType;
import org.apache.flink.types.Row;
import org.apache.flink.util.Collector;
import org.apache.kafka.clients.consumer.ConsumerRecord;

/** One query of Nexmark in Flink SQL, into a table of Cassandra: FlinkNexmark JOB… QUERY TABLE KEY_COLUMNS. */
public final class FlinkNexmark {
  private static final Duration LATENESS = Duration.ofSeconds(4);
  // q5 and q7 rank the rows of a window, which needs less state than the usual join with the window's maximum.
  private static final Map<String, String> QUERIES =
      Map.of(
          "q5",
          """
          SELECT window_start, auction, bids FROM (
            SELECT *, ROW_NUMBER() OVER (PARTITION BY window_start, window_end ORDER BY bids DESC) AS place FROM (
              SELECT window_start, window_end, auction, COUNT(*) AS bids
              FROM TABLE(HOP(TABLE bids, DESCRIPTOR(event_time), INTERVAL '2' SECOND, INTERVAL '10' SECOND))
              GROUP BY window_start, window_end, auction))
          WHERE place <= 1""",
          "q7",
          """
          SELECT window_start, price, auction, bidder FROM (
            SELECT *, ROW_NUMBER() OVER (PARTITION BY window_start, window_end ORDER BY price DESC) AS place
            FROM TABLE(TUMBLE(TABLE bids, DESCRIPTOR(event_time), INTERVAL '10' SECOND)))
          WHERE place <= 1""",
          "q11",
          """
          SELECT bidder, SESSION_START(event_time, INTERVAL '10' SECOND) AS window_start,
            SESSION_END(event_time, INTERVAL '10' SECOND) AS window_end, COUNT(*) AS bids
          FROM bids GROUP BY bidder, SESSION(event_time, INTERVAL '10' SECOND)""",
          // The side input is computed instead of looked up, which is a lower bound for the cost of any lookup join.
          "q13",
          """
          SELECT label, window_start, COUNT(*) AS bids, SUM(price) AS sum_price FROM (
            SELECT CAST(MOD(auction, 10000) AS STRING) AS label, price,
              FLOOR(CAST(event_time AS TIMESTAMP(3)) TO DAY) AS window_start FROM bids)
          GROUP BY label, window_start""",
          "q17",
          """
          SELECT auction, window_start, COUNT(*) AS bids, COUNT(*) FILTER (WHERE price < 10000) AS low_bids,
            COUNT(*) FILTER (WHERE price >= 10000 AND price < 1000000) AS middle_bids,
            COUNT(*) FILTER (WHERE price >= 1000000) AS high_bids, MIN(price) AS min_price, MAX(price) AS max_price,
            AVG(CAST(price AS DOUBLE)) AS mean_price, SUM(price) AS sum_price
          FROM (SELECT auction, price, FLOOR(CAST(event_time AS TIMESTAMP(3)) TO DAY) AS window_start FROM bids)
          GROUP BY auction, window_start""");

  public static void main(String[] args) throws Exception {
    Job job = Job.parse(args);
    String query = QUERIES.get(args[Job.ARGUMENTS]), tableName = args[Job.ARGUMENTS + 1];
    int keyColumns = Integer.parseInt(args[Job.ARGUMENTS + 2]);
    StreamExecutionEnvironment environment = job.environment(Job.BACKLOG_CHECKPOINT_MILLIS);
    StreamTableEnvironment tables = StreamTableEnvironment.create(environment);
    tables.getConfig().set("table.local-time-zone", "UTC");
    tables.getConfig().set("table.exec.mini-batch.enabled", "true");
    tables.getConfig().set("table.exec.mini-batch.allow-latency", "2 s");
    tables.getConfig().set("table.exec.mini-batch.size", "50000");
    KafkaSource<RowData> source =
        job.<RowData>source().setDeserializer(new Deserializer()).setBounded(OffsetsInitializer.latest()).build();
    WatermarkStrategy<RowData> watermarks =
        WatermarkStrategy.<RowData>forBoundedOutOfOrderness(LATENESS)
            .withTimestampAssigner((bid, time) -> bid.getTimestamp(3, 3).getMillisecond());
    tables.createTemporaryView(
        "bids",
        environment.fromSource(source, watermarks, "bids"),
        Schema.newBuilder().watermark("event_time", "SOURCE_WATERMARK()").build());
    Table result = tables.sqlQuery(query);
    List<String> columns = List.copyOf(result.getResolvedSchema().getColumnNames());
    tables
        .toChangelogStream(result, Schema.derived(), ChangelogMode.upsert())
        .map(new Upserts())
        .sinkTo(new CassandraSink(job, List.of(new CassandraSink.Table(tableName, 1, keyColumns, columns)), 0));
    environment.execute();
    System.exit(0);
  }

  /** Decodes the four numbers of a bid into Flink's internal rows, and leaves out the padding. */
  public static final class Deserializer implements KafkaRecordDeserializationSchema<RowData> {
    private static final int FRAME = 5;

    private transient BinaryDecoder decoder;

    @Override
    public void deserialize(ConsumerRecord<byte[], byte[]> record, Collector<RowData> out) throws IOException {
      if (decoder == null) {
        Job.logReading(record);
      }
      byte[] data = record.value();
      decoder = DecoderFactory.get().binaryDecoder(data, FRAME, data.length - FRAME, decoder);
      out.collect(
          GenericRowData.of(
              decoder.readLong(),
              decoder.readLong(),
              decoder.readLong(),
              TimestampData.fromEpochMillis(decoder.readLong())));
    }

    @Override
    public TypeInformation<RowData> getProducedType() {
      return InternalTypeInfo.of(
          (RowType)
              DataTypes.ROW(
                      DataTypes.FIELD("auction", DataTypes.BIGINT().notNull()),
                      DataTypes.FIELD("bidder", DataTypes.BIGINT().notNull()),
                      DataTypes.FIELD("price", DataTypes.BIGINT().notNull()),
                      DataTypes.FIELD("event_time", DataTypes.TIMESTAMP(3).notNull()))
                  .getLogicalType());
    }
  }

  /** Turns changes into upserts. All changes of a row pass one instance, so its count orders their writes. */
  public static final class Upserts implements MapFunction<Row, CassandraSink.Upsert> {
    private long changes;

    @Override
    public CassandraSink.Upsert map(Row row) {
      Object[] values = new Object[row.getArity() + 1];
      for (int i = 0; i < row.getArity(); i++) {
        Object value = row.getField(i);
        values[i] = value instanceof LocalDateTime time ? time.toInstant(ZoneOffset.UTC) : value;
      }
      values[row.getArity()] = ++changes;
      return new CassandraSink.Upsert(0, values);
    }
  }
}
