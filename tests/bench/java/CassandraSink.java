import com.datastax.oss.driver.api.core.CqlSession;
import com.datastax.oss.driver.api.core.config.DefaultDriverOption;
import com.datastax.oss.driver.api.core.config.DriverConfigLoader;
import com.datastax.oss.driver.api.core.cql.BatchStatement;
import com.datastax.oss.driver.api.core.cql.BatchType;
import com.datastax.oss.driver.api.core.cql.BatchableStatement;
import com.datastax.oss.driver.api.core.cql.PreparedStatement;
import com.datastax.oss.driver.api.core.cql.Statement;
import java.io.IOException;
import java.io.Serializable;
import java.net.InetSocketAddress;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.Collection;
import java.util.Collections;
import java.util.HashMap;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Semaphore;
import org.apache.flink.api.common.operators.ProcessingTimeService;
import org.apache.flink.api.connector.sink2.Sink;
import org.apache.flink.api.connector.sink2.SinkWriter;
import org.apache.flink.api.connector.sink2.WriterInitContext;

/**
 * Upserts rows at least once, with prepared statements in asynchronous, unlogged batches.
 *
 * <p>Rows are buffered by partition, and a newer version of a row replaces the buffered one. While a thread sends one
 * buffer, the job fills the next. A checkpoint waits until Cassandra has acknowledged all rows.
 */
final class CassandraSink implements Sink<CassandraSink.Upsert> {
  private static final int BUFFERED_ROWS_OF_JOB = 500_000;
  private static final int REQUESTS_IN_FLIGHT_OF_JOB = 128;
  private static final int ROWS_PER_BATCH = 400;
  // Cassandra warns of a batch with more than ten partitions, or with several partitions and more than 5 kB.
  private static final int ROWS_PER_MIXED_BATCH = 10;
  private static final int ATTEMPTS = 5;

  /** A table whose first columns are its partition key and its clustering key. */
  record Table(String name, int partitionColumns, int keyColumns, List<String> columns) implements Serializable {
    String insert(String keyspace) {
      return String.format(
          "INSERT INTO %s.%s (%s) VALUES (%s) USING TIMESTAMP ?",
          keyspace, name, String.join(", ", columns), String.join(", ", Collections.nCopies(columns.size(), "?")));
    }
  }

  /** The values of the columns of a table, by its number, and then the write timestamp. It is never serialized. */
  public static final class Upsert {
    final int table;
    final Object[] values;

    Upsert(int table, Object... values) {
      this.table = table;
      this.values = values;
    }
  }

  private final Job job;
  private final List<Table> tables;
  private final long lingerMillis;

  /** Rows wait for {@code lingerMillis}; if that is 0, until the buffer is full or a checkpoint is taken. */
  CassandraSink(Job job, List<Table> tables, long lingerMillis) {
    this.job = job;
    this.tables = tables;
    this.lingerMillis = lingerMillis;
  }

  @Override
  public SinkWriter<Upsert> createWriter(WriterInitContext context) {
    return new Writer(context.getProcessingTimeService());
  }

  private record Partition(int table, List<Object> key) {}

  private final class Writer implements SinkWriter<Upsert> {
    private final int permits = REQUESTS_IN_FLIGHT_OF_JOB / job.slots();
    private final Semaphore requests = new Semaphore(permits);
    private final ExecutorService sender = Executors.newSingleThreadExecutor();
    private final List<PreparedStatement> inserts = new ArrayList<>();
    private final ProcessingTimeService timers;
    private final CqlSession session;
    private Map<Partition, Map<List<Object>, Object[]>> buffer = new LinkedHashMap<>();
    private int bufferedRows;
    private CompletableFuture<Void> sending = CompletableFuture.completedFuture(null);
    private volatile Throwable failure;

    Writer(ProcessingTimeService timers) {
      this.timers = timers;
      DriverConfigLoader options =
          DriverConfigLoader.programmaticBuilder()
              .withString(DefaultDriverOption.REQUEST_CONSISTENCY, "LOCAL_QUORUM")
              .withDuration(DefaultDriverOption.REQUEST_TIMEOUT, Duration.ofSeconds(30))
              .withDuration(DefaultDriverOption.CONNECTION_INIT_QUERY_TIMEOUT, Duration.ofSeconds(30))
              .withDuration(DefaultDriverOption.CONTROL_CONNECTION_TIMEOUT, Duration.ofSeconds(30))
              .withString(DefaultDriverOption.PROTOCOL_VERSION, "V4") // without the checksums of version 5
              .withBoolean(DefaultDriverOption.METADATA_SCHEMA_ENABLED, false)
              .withInt(DefaultDriverOption.NETTY_IO_SHUTDOWN_QUIET_PERIOD, 0)
              .withInt(DefaultDriverOption.NETTY_ADMIN_SHUTDOWN_QUIET_PERIOD, 0)
              .build();
      session =
          CqlSession.builder()
              .addContactPoint(new InetSocketAddress(job.host(), job.port()))
              .withLocalDatacenter("datacenter1")
              .withConfigLoader(options)
              .build();
      for (Table table : tables) {
        inserts.add(session.prepare(table.insert(job.keyspace())));
      }
      if (lingerMillis > 0) {
        sendRegularly(0);
      }
    }

    @Override
    public void write(Upsert row, Context context) throws IOException {
      Table table = tables.get(row.table);
      List<Object> values = Arrays.asList(row.values);
      Partition partition = new Partition(row.table, values.subList(0, table.partitionColumns()));
      Map<List<Object>, Object[]> rows = buffer.computeIfAbsent(partition, key -> new HashMap<>(4));
      if (rows.put(values.subList(table.partitionColumns(), table.keyColumns()), row.values) == null
          && ++bufferedRows >= BUFFERED_ROWS_OF_JOB / job.slots()) {
        handOver();
      }
    }

    @Override
    public void flush(boolean endOfInput) throws IOException {
      handOver();
      sending.join();
      requests.acquireUninterruptibly(permits);
      requests.release(permits);
      requireNoFailure();
    }

    @Override
    public void close() {
      sender.shutdownNow();
      session.close();
    }

    private void sendRegularly(long time) {
      if (sending.isDone() && failure == null) {
        startSending();
      }
      timers.registerTimer(timers.getCurrentProcessingTime() + lingerMillis, this::sendRegularly);
    }

    private void handOver() throws IOException {
      requireNoFailure();
      startSending();
    }

    private void startSending() {
      sending.join();
      Map<Partition, Map<List<Object>, Object[]>> partitions = buffer;
      buffer = new LinkedHashMap<>();
      bufferedRows = 0;
      sending = CompletableFuture.runAsync(() -> send(partitions), sender);
    }

    private void send(Map<Partition, Map<List<Object>, Object[]>> partitions) {
      List<BatchableStatement<?>> mixed = new ArrayList<>(), own = new ArrayList<>();
      for (Map.Entry<Partition, Map<List<Object>, Object[]>> partition : partitions.entrySet()) {
        Collection<Object[]> rows = partition.setValue(null).values();
        boolean isSmall = rows.size() <= ROWS_PER_MIXED_BATCH / 2;
        if (isSmall && mixed.size() + rows.size() > ROWS_PER_MIXED_BATCH) {
          execute(mixed);
        }
        for (Object[] values : rows) {
          (isSmall ? mixed : own).add(inserts.get(partition.getKey().table()).bind(values));
          if (own.size() == ROWS_PER_BATCH) {
            execute(own);
          }
        }
        execute(own);
      }
      execute(mixed);
    }

    /** Sends the statements as one request, and clears the list. */
    private void execute(List<BatchableStatement<?>> statements) {
      if (!statements.isEmpty()) {
        requests.acquireUninterruptibly();
        attempt(BatchStatement.newInstance(BatchType.UNLOGGED, statements), 1);
        statements.clear();
      }
    }

    private void attempt(Statement<?> statement, int number) {
      session
          .executeAsync(statement)
          .whenComplete(
              (result, error) -> {
                if (error != null && number < ATTEMPTS) {
                  attempt(statement, number + 1);
                  return;
                }
                if (error != null) {
                  failure = error;
                }
                requests.release();
              });
    }

    private void requireNoFailure() throws IOException {
      if (failure != null) {
        throw new IOException("Cassandra has not acknowledged a batch", failure);
      }
    }
  }
}
