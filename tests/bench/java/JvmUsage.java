import java.io.IOException;
import java.lang.management.ManagementFactory;
import java.lang.management.MemoryPoolMXBean;
import java.lang.management.MemoryType;
import java.nio.file.Files;
import java.nio.file.Path;

/** The time and memory that one of several jobs takes in this JVM. */
final class JvmUsage {
  private static final long FIXED_HEAP_BYTES = ManagementFactory.getMemoryMXBean().getHeapMemoryUsage().getInit();
  private static final long IDLE_POLL_MILLIS = 200;
  private static final double IDLE_CPU_SHARE = 0.1;
  private static final double IDLE_PATIENCE_SECONDS = 8;

  private static int startedJobs;
  private static long bytesAfterFirstJob;

  private JvmUsage() {}

  /** Seconds of the wall clock, of this process's CPU time, and of its JIT compilers. */
  record Clocks(double wall, double cpu, double compiling) {
    static Clocks now() {
      return new Clocks(
          System.nanoTime() / 1e9,
          ProcessHandle.current().info().totalCpuDuration().orElseThrow().toMillis() / 1e3,
          ManagementFactory.getCompilationMXBean().getTotalCompilationTime() / 1e3);
    }
  }

  /** Returns when the process is idle, so the JIT compilers have finished what earlier jobs asked for, or after a limit. */
  static void waitForCompilers() throws InterruptedException {
    double deadline = Clocks.now().wall() + IDLE_PATIENCE_SECONDS;
    Clocks before;
    Clocks after;
    do {
      before = Clocks.now();
      Thread.sleep(IDLE_POLL_MILLIS);
      after = Clocks.now();
    } while (after.cpu() - before.cpu() > IDLE_CPU_SHARE * (after.wall() - before.wall()) && after.wall() < deadline);
  }

  /**
   * Returns the resident memory, less the part of the heap that is free or has not survived a collection. So it does not
   * depend on the size of the heap, all of which must be resident (-XX:+AlwaysPreTouch).
   */
  static long readNeededBytes() throws IOException {
    long bytes = readResidentBytes() - FIXED_HEAP_BYTES;
    for (MemoryPoolMXBean pool : ManagementFactory.getMemoryPoolMXBeans()) {
      if (pool.getType() == MemoryType.HEAP && !pool.getName().contains("Eden")) {
        bytes += pool.getUsage().getUsed();
      }
    }
    return bytes;
  }

  /**
   * Returns the memory that all jobs but the first have left behind, such as their classes. A JVM for one query would not
   * have it. Call this before each job, after a collection.
   */
  static long readLeftOverBytes() throws IOException {
    long bytes = readNeededBytes();
    if (++startedJobs <= 2) {
      bytesAfterFirstJob = bytes;
    }
    return Math.max(bytes - bytesAfterFirstJob, 0);
  }

  private static long readResidentBytes() throws IOException {
    for (String line : Files.readAllLines(Path.of("/proc/self/status"))) {
      if (line.startsWith("VmRSS:")) {
        return 1024 * Long.parseLong(line.replaceAll("\\D", ""));
      }
    }
    throw new IOException("/proc/self/status has no VmRSS");
  }
}
