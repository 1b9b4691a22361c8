import java.io.IOException;
import java.lang.management.ManagementFactory;
import java.lang.management.MemoryPoolMXBean;
import java.lang.management.MemoryType;
import java.nio.file.Files;
import java.nio.file.Path;

/** The time and memory that one of several jobs takes in this JVM. */
final class JvmUsage {
  private static final long FIXED_HEAP_BYTES = ManagementFactory.getMemoryMXBean().getHeapMemoryUsage().getInit();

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

  private static long readResidentBytes() throws IOException {
    for (String line : Files.readAllLines(Path.of("/proc/self/status"))) {
      if (line.startsWith("VmRSS:")) {
        return 1024 * Long.parseLong(line.replaceAll("\\D", ""));
      }
    }
    throw new IOException("/proc/self/status has no VmRSS");
  }
}
