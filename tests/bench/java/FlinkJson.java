import java.util.List;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.table.api.Table;
import org.apache.flink.table.api.bridge.java.StreamTableEnvironment;

/** Revenue per store and minute from a JSON topic in Flink SQL, into a table of Cassandra: FlinkJson JOB… TABLE. */
public final class FlinkJson {
  private static final String ORDERS =
      """
      CREATE TABLE orders (
        order_id STRING, created_at TIMESTAMP_LTZ(3), store ROW<id STRING>, customer BIGINT, total DOUBLE, items INT,
        WATERMARK FOR created_at AS created_at - INTERVAL '1' MINUTE
      ) WITH (
        'connector' = 'kafka', 'topic' = '%s', 'properties.bootstrap.servers' = '%s', 'properties.group.id' = '%s',
        'properties.max.poll.records' = '10000', 'scan.startup.mode' = 'earliest-offset',
        'scan.bounded.mode' = 'latest-offset', 'format' = 'json', 'json.timestamp-format.standard' = 'ISO-8601'
      )""";
  private static final String REVENUE =
      """
      SELECT store.id AS store, window_start, COUNT(*) AS orders, SUM(total) AS revenue
      FROM TABLE(TUMBLE(TABLE orders, DESCRIPTOR(created_at), INTERVAL '1' MINUTE))
      GROUP BY store.id, window_start, window_end""";

  public static void main(String[] args) throws Exception {
    Job job = Job.parse(args);
    StreamExecutionEnvironment environment = job.environment(Job.BACKLOG_CHECKPOINT_MILLIS);
    StreamTableEnvironment tables = StreamTableEnvironment.create(environment);
    tables.getConfig().set("table.local-time-zone", "UTC");
    tables.executeSql(ORDERS.formatted(job.topic(), job.brokers(), job.group()));
    Table result = tables.sqlQuery(REVENUE);
    List<String> columns = List.copyOf(result.getResolvedSchema().getColumnNames());
    tables
        .toDataStream(result)
        .map(new Upserts())
        .sinkTo(new CassandraSink(job, List.of(new CassandraSink.Table(args[Job.ARGUMENTS], 1, 2, columns)), 0));
    environment.execute();
    System.exit(0);
  }
}
