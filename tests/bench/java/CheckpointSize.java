import java.util.Properties;
import org.apache.flink.metrics.Gauge;
import org.apache.flink.metrics.Metric;
import org.apache.flink.metrics.MetricConfig;
import org.apache.flink.metrics.MetricGroup;
import org.apache.flink.metrics.reporter.MetricReporter;
import org.apache.flink.metrics.reporter.MetricReporterFactory;

/** A reporter of metrics that keeps the size of a job's last checkpoint, whose files are deleted when the job ends. */
public final class CheckpointSize implements MetricReporterFactory, MetricReporter {
  private static volatile Gauge<?> size;

  /** Call this before each job. */
  static void forget() {
    size = null;
  }

  /** Returns 0 if the job has had no checkpoint. */
  static long readBytes() {
    return size == null ? 0 : Math.max(((Number) size.getValue()).longValue(), 0);
  }

  @Override
  public MetricReporter createMetricReporter(Properties properties) {
    return this;
  }

  @Override
  public void notifyOfAddedMetric(Metric metric, String name, MetricGroup group) {
    if (name.equals("lastCheckpointFullSize")) {
      size = (Gauge<?>) metric;
    }
  }

  @Override
  public void notifyOfRemovedMetric(Metric metric, String name, MetricGroup group) {}

  @Override
  public void open(MetricConfig config) {}

  @Override
  public void close() {}
}
