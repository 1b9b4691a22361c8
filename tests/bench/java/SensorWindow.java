import java.util.Arrays;

/** The aggregates of one window of one series. All fields are public, so that Flink serializes it as a POJO. */
public final class SensorWindow {
  static final long NOTHING_PENDING = Long.MAX_VALUE;
  // Quantiles come from a DDSketch with a relative error of 1 %, as in fluvial.
  private static final double GAMMA = 1.01 / 0.99, LOG_GAMMA = Math.log(GAMMA), LEAST_MAGNITUDE = 1e-300;
  // Added to the number of a bucket, to leave its sign for the sign of the values.
  private static final int BUCKET_BIAS = 1 << 20;

  public int table;
  public long start, end, count, duplicates, firstTime, lastTime;
  // The time of the oldest reading that is in no row yet.
  public long pendingSince = NOTHING_PENDING;
  public double sum, min, max, first, last, shift, shiftedSum, shiftedSquares;
  // Pairs of a bucket and its count, ascending.
  public int[] buckets = new int[0];
  public int bucketWords;
  // Pairs of a time and a sequence number; only minutes have them.
  public long[] identities = new long[0];

  static int bucketOf(double value) {
    double magnitude = Math.abs(value);
    if (magnitude < LEAST_MAGNITUDE) {
      return 0;
    }
    int bucket = (int) Math.ceil(Math.log(magnitude) / LOG_GAMMA) + BUCKET_BIAS;
    return value < 0 ? -bucket : bucket;
  }

  /** Returns whether the window has this reading already; otherwise, {@link #add} must follow. */
  boolean isRepeated(long time, long sequence) {
    int words = 2 * (int) count;
    for (int i = 0; i < words && time <= lastTime; i += 2) {
      if (identities[i] == time && identities[i + 1] == sequence) {
        return true;
      }
    }
    if (words == identities.length) {
      identities = Arrays.copyOf(identities, Math.max(12, 2 * words));
    }
    identities[words] = time;
    identities[words + 1] = sequence;
    return false;
  }

  void add(long time, double value) {
    if (count++ == 0) {
      min = max = first = last = shift = value;
      firstTime = lastTime = time;
    }
    sum += value;
    min = Math.min(min, value);
    max = Math.max(max, value);
    shiftedSum += value - shift;
    shiftedSquares += (value - shift) * (value - shift);
    if (time < firstTime) {
      firstTime = time;
      first = value;
    }
    if (time >= lastTime) {
      lastTime = time;
      last = value;
    }
    pendingSince = Math.min(pendingSince, time);
  }

  void addToSketch(int bucket) {
    int at = 0;
    while (at < bucketWords && buckets[at] < bucket) {
      at += 2;
    }
    if (at == bucketWords || buckets[at] != bucket) {
      if (bucketWords == buckets.length) {
        buckets = Arrays.copyOf(buckets, Math.max(12, 2 * bucketWords));
      }
      System.arraycopy(buckets, at, buckets, at + 2, bucketWords - at);
      buckets[at] = bucket;
      buckets[at + 1] = 0;
      bucketWords += 2;
    }
    buckets[at + 1]++;
  }

  double stddev() {
    return Math.sqrt(Math.max(0, (shiftedSquares - shiftedSum * shiftedSum / count) / count));
  }

  double quantile(double q) {
    int at = 0;
    for (long seen = buckets[1]; seen <= q * (count - 1); seen += buckets[at + 1]) {
      at += 2;
    }
    int bucket = buckets[at];
    return Integer.signum(bucket) * 2 * Math.exp((Math.abs(bucket) - BUCKET_BIAS) * LOG_GAMMA) / (GAMMA + 1);
  }
}
