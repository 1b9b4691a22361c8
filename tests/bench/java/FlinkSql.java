import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.util.HashMap;
import java.util.Locale;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import org.apache.flink.configuration.CheckpointingOptions;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.table.annotation.DataTypeHint;
import org.apache.flink.table.api.TableEnvironment;
import org.apache.flink.table.api.TableResult;
import org.apache.flink.table.data.StringData;
import org.apache.flink.table.functions.FunctionContext;
import org.apache.flink.table.functions.ScalarFunction;
import org.apache.flink.table.runtime.generated.CompileUtils;

/**
 * Runs jobs of Flink SQL one after the other in one JVM, like a session cluster:
 * FlinkSql SLOTS SIDE_INPUT_ROWS [SETTING=VALUE ...].
 *
 * <p>Each line of the input is a job: statements between tabs, of which the last has its INSERTs. The answer is a line of
 * JSON with its measurements from the first record to its end, or "null" if it has failed. A job with checkpoints is
 * only measured until its last row, after which it waits for a final checkpoint.
 */
public final class FlinkSql {
  private static final long MEMORY_POLL_MILLIS = 100;
  // By default there are no checkpoints: a single query is much shorter than a usual interval.
  private static final Map<String, String> SETTINGS =
      Map.ofEntries(
          Map.entry("table.exec.mini-batch.enabled", "true"),
          Map.entry("table.exec.mini-batch.allow-latency", "2 s"),
          Map.entry("table.exec.mini-batch.size", "50000"),
          Map.entry("table.exec.deduplicate.mini-batch.compact-changes-enabled", "true"),
          Map.entry("table.optimizer.distinct-agg.split.enabled", "true"),
          // The format cannot write nulls. A total of no rows is null, and so is a split maximum
          // between a retraction and its replacement. The final rows are checked all the same.
          Map.entry("table.exec.sink.not-null-enforcer", "DROP"),
          Map.entry("table.local-time-zone", "UTC"),
          Map.entry("pipeline.object-reuse", "true"),
          Map.entry("state.backend.type", "hashmap"),
          Map.entry("taskmanager.memory.managed.size", "512mb"),
          Map.entry("classloader.check-leaked-classloader", "false"), // see CompileUtils
          Map.entry("metrics.reporter.checkpoints.factory.class", CheckpointSize.class.getName()),
          Map.entry("restart-strategy.type", "none"));

  public static void main(String[] args) throws Exception {
    BufferedReader input = new BufferedReader(new InputStreamReader(System.in));
    for (String line = input.readLine(); line != null; line = input.readLine()) {
      try {
        Configuration configuration = Configuration.fromMap(SETTINGS);
        configuration.setString("parallelism.default", args[0]);
        for (int i = 2; i < args.length; i++) {
          String[] setting = args[i].split("=", 2);
          configuration.setString(setting[0], setting[1]);
        }
        TableEnvironment tables = TableEnvironment.create(configuration);
        tables.createTemporaryFunction("count_c", new CountC());
        tables.createTemporaryFunction("look_up_label", new LookUpLabel(Integer.parseInt(args[1])));
        System.out.println(measure(tables, line.split("\t")));
      } catch (Exception failure) {
        for (Throwable cause = failure; cause != null; cause = cause.getCause()) {
          System.err.println(cause);
        }
        System.out.println("null");
      }
    }
    System.exit(0);
  }

  private static String measure(TableEnvironment tables, String[] statements) throws Exception {
    JvmUsage.waitForCompilers();
    int earlierClasses = CompileUtils.countClasses();
    System.gc(); // the garbage of the previous job must cost this one neither time nor memory
    long leftOverBytes = JvmUsage.readLeftOverBytes();
    FramedAvro.FIRST_READ.set(null);
    CheckpointSize.forget();
    TableResult result = null;
    for (String statement : statements) {
      result = tables.executeSql(statement);
    }
    CompletableFuture<JvmUsage.Clocks> ending =
        result.getJobClient().orElseThrow().getJobExecutionResult().thenApply(ignored -> JvmUsage.Clocks.now());
    long peakBytes = 0;
    JvmUsage.Clocks lastWrite = null;
    boolean hasEnded;
    do {
      peakBytes = Math.max(peakBytes, JvmUsage.readNeededBytes());
      Thread.sleep(MEMORY_POLL_MILLIS);
      hasEnded = ending.isDone();
      if (FramedAvro.HAS_WRITTEN.getAndSet(false)) {
        lastWrite = JvmUsage.Clocks.now();
      }
    } while (!hasEnded);
    JvmUsage.Clocks jobEnd = ending.get();
    boolean hasCheckpoints = tables.getConfig().getOptional(CheckpointingOptions.CHECKPOINTING_INTERVAL).isPresent();
    JvmUsage.Clocks end = hasCheckpoints && lastWrite != null ? lastWrite : jobEnd;
    JvmUsage.Clocks start = FramedAvro.FIRST_READ.get();
    return String.format(
        Locale.ROOT,
        "{\"seconds\": %f, \"cpu_seconds\": %f, \"peak_mb\": %f, "
            + "\"figures\": {\"seconds of JIT compilers\": %f, \"new generated classes\": %d, "
            + "\"MB of the last checkpoint\": %f}}",
        end.wall() - start.wall(),
        end.cpu() - start.cpu(),
        (peakBytes - leftOverBytes) / 1e6,
        end.compiling() - start.compiling(),
        CompileUtils.countClasses() - earlierClasses,
        CheckpointSize.readBytes() / 1e6);
  }

  /** The user-defined function of q14. */
  public static final class CountC extends ScalarFunction {
    public long eval(@DataTypeHint(value = "STRING", bridgedTo = StringData.class) StringData text) {
      long count = 0;
      for (byte letter : text.toBytes()) {
        count += letter == 'c' ? 1 : 0;
      }
      return count;
    }
  }

  /** The side input of q13 in memory, which is the least that a lookup join costs. */
  public static final class LookUpLabel extends ScalarFunction {
    private final int rows;
    private transient Map<Long, String> labels;

    public LookUpLabel(int rows) {
      this.rows = rows;
    }

    @Override
    public void open(FunctionContext context) {
      labels = new HashMap<>();
      for (long id = 0; id < rows; id++) {
        labels.put(id, Long.toString(id));
      }
    }

    public String eval(Long id) {
      return labels.get(id);
    }
  }
}
