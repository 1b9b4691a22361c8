import java.io.IOException;
import java.time.Instant;
import java.time.LocalDate;
import java.util.Arrays;
import java.util.List;
import org.apache.avro.io.BinaryDecoder;
import org.apache.avro.io.DecoderFactory;
import org.apache.avro.util.Utf8;
import org.apache.flink.api.common.eventtime.WatermarkStrategy;
import org.apache.flink.api.common.functions.OpenContext;
import org.apache.flink.api.common.state.ValueState;
import org.apache.flink.api.common.state.ValueStateDescriptor;
import org.apache.flink.api.common.typeinfo.TypeInformation;
import org.apache.flink.connector.kafka.source.KafkaSourceBuilder;
import org.apache.flink.connector.kafka.source.enumerator.initializer.OffsetsInitializer;
import org.apache.flink.connector.kafka.source.reader.deserializer.KafkaRecordDeserializationSchema;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.flink.streaming.api.functions.KeyedProcessFunction;
import org.apache.flink.util.Collector;
import org.apache.kafka.clients.consumer.ConsumerRecord;

/**
 * Writes sensor_minute, sensor_hour, site_day and sensor_latest with Flink: FlinkSensors JOB… backfill|live.
 *
 * <p>One process function has all windows of a sensor. That needs one shuffle and one access to the state per reading,
 * and lets each series close its windows by its own time. Flink's window operators close those of all
 * keys at once.
 */
public final class FlinkSensors {
  private static final long MINUTE_MS = 60_000, HOUR_MS = 60 * MINUTE_MS, DAY_MS = 24 * HOUR_MS;
  private static final long LATENESS_MS = MINUTE_MS, LIVE_LINGER_MS = 200;
  private static final int MINUTES = 0, HOURS = 1, DAYS = 2, LATEST = 3;
  private static final long[] SIZES_MS = {MINUTE_MS, HOUR_MS, DAY_MS}, EARLY_MS = {20_000, 5 * MINUTE_MS, HOUR_MS};
  private static final String STATISTICS = " window_end count sum mean min max first last stddev";
  private static final String QUANTILES = " p50 p95 p99";
  private static final List<CassandraSink.Table> TABLES =
      List.of(
          table("sensor_minute", 3, 4, "sensor_id metric day window_start" + STATISTICS + QUANTILES),
          table("sensor_hour", 3, 4, "sensor_id metric month window_start" + STATISTICS + QUANTILES),
          table("site_day", 2, 5, "site day window_start sensor_id metric" + STATISTICS),
          table("sensor_latest", 2, 2, "sensor_id metric window_start window_end value unit site"));

  public static void main(String[] args) throws Exception {
    Job job = Job.parse(args);
    boolean isLive = args[Job.ARGUMENTS].equals("live");
    StreamExecutionEnvironment environment =
        job.environment(isLive ? Job.LIVE_CHECKPOINT_MILLIS : Job.BACKLOG_CHECKPOINT_MILLIS);
    KafkaSourceBuilder<SensorReading> source = job.<SensorReading>source().setDeserializer(new Deserializer());
    if (!isLive) {
      source.setBounded(OffsetsInitializer.latest());
    }
    environment
        .fromSource(source.build(), WatermarkStrategy.noWatermarks(), "readings")
        .keyBy(reading -> reading.sensor)
        .process(new Windows(isLive))
        .sinkTo(new CassandraSink(job, TABLES, isLive ? LIVE_LINGER_MS : 0));
    environment.execute();
    System.exit(0);
  }

  private static CassandraSink.Table table(String name, int partitionColumns, int keyColumns, String columns) {
    String all = columns + " duplicates final generation source_partition source_offset";
    return new CassandraSink.Table(name, partitionColumns, keyColumns, List.of(all.split(" ")));
  }

  public static final class SensorReading {
    public String sensor, site, metric, unit;
    public long time, sequence, offset;
    public double value;
    public int partition;
  }

  /** Reads the fields of fluvial.iot.SensorReading in their order, which is faster than Avro's generic reader. */
  public static final class Deserializer implements KafkaRecordDeserializationSchema<SensorReading> {
    private static final int FRAME = 5;

    private transient BinaryDecoder decoder;
    private transient Utf8 text;

    @Override
    public void deserialize(ConsumerRecord<byte[], byte[]> record, Collector<SensorReading> out) throws IOException {
      if (decoder == null) {
        Job.logReading(record);
      }
      byte[] data = record.value();
      decoder = DecoderFactory.get().binaryDecoder(data, FRAME, data.length - FRAME, decoder);
      SensorReading reading = new SensorReading();
      reading.sensor = readText();
      reading.site = readText();
      reading.metric = readText();
      reading.time = decoder.readLong();
      reading.value = decoder.readDouble();
      reading.unit = decoder.readIndex() == 0 ? null : readText();
      reading.sequence = decoder.readIndex() == 0 ? Double.doubleToLongBits(reading.value) : decoder.readLong();
      reading.partition = record.partition();
      reading.offset = record.offset();
      out.collect(reading);
    }

    private String readText() throws IOException {
      text = decoder.readString(text);
      return text.toString();
    }

    @Override
    public TypeInformation<SensorReading> getProducedType() {
      return TypeInformation.of(SensorReading.class);
    }
  }

  public static final class Series {
    public String metric, site, unit;
    public long time = Long.MIN_VALUE, offset;
    public double value;
    public int partition;
    public SensorWindow[] windows = new SensorWindow[0];
  }

  public static final class Sensor {
    public Series[] series = new Series[0];
  }

  /** A backfill has no early rows, and writes the open windows and the newest readings at its end. */
  public static final class Windows extends KeyedProcessFunction<String, SensorReading, CassandraSink.Upsert> {
    private final boolean isLive;
    private transient ValueState<Sensor> state;

    Windows(boolean isLive) {
      this.isLive = isLive;
    }

    @Override
    public void open(OpenContext context) {
      state = getRuntimeContext().getState(new ValueStateDescriptor<>("sensor", Sensor.class));
    }

    @Override
    public void processElement(SensorReading reading, Context context, Collector<CassandraSink.Upsert> out)
        throws IOException {
      Sensor sensor = state.value();
      if (sensor == null) {
        sensor = new Sensor();
        if (!isLive) {
          context.timerService().registerEventTimeTimer(Long.MAX_VALUE); // the watermark at the end of the input
        }
      }
      Series series = seriesOf(sensor, reading.metric);
      series.partition = reading.partition;
      series.offset = reading.offset;
      boolean isLate = startOf(reading.time, MINUTES) + MINUTE_MS + LATENESS_MS <= series.time;
      if (!isLate && aggregate(series, reading) && reading.time >= series.time) {
        series.time = reading.time;
        series.value = reading.value;
        series.unit = reading.unit;
        series.site = reading.site;
        emitDueRows(reading.sensor, series, out);
      }
      state.update(sensor);
    }

    @Override
    public void onTimer(long time, OnTimerContext context, Collector<CassandraSink.Upsert> out) throws IOException {
      for (Series series : state.value().series) {
        out.collect(latestRow(context.getCurrentKey(), series));
        for (SensorWindow window : series.windows) {
          out.collect(windowRow(context.getCurrentKey(), series, window, false));
        }
      }
    }

    private void emitDueRows(String sensor, Series series, Collector<CassandraSink.Upsert> out) {
      int open = 0;
      for (SensorWindow window : series.windows) {
        if (window.end + LATENESS_MS <= series.time) {
          out.collect(windowRow(sensor, series, window, true));
          continue;
        }
        series.windows[open++] = window;
        if (isLive && window.pendingSince <= series.time - EARLY_MS[window.table]) {
          window.pendingSince = SensorWindow.NOTHING_PENDING;
          out.collect(windowRow(sensor, series, window, false));
        }
      }
      if (open < series.windows.length) {
        series.windows = Arrays.copyOf(series.windows, open);
      }
      if (isLive) {
        out.collect(latestRow(sensor, series));
      }
    }
  }

  /** Adds a reading to its three windows; returns false if it is a duplicate, which its minute knows. */
  private static boolean aggregate(Series series, SensorReading reading) {
    SensorWindow minute = windowOf(series, MINUTES, reading.time);
    SensorWindow hour = windowOf(series, HOURS, reading.time);
    SensorWindow day = windowOf(series, DAYS, reading.time);
    if (minute.isRepeated(reading.time, reading.sequence)) {
      minute.duplicates++;
      hour.duplicates++;
      day.duplicates++;
      return false;
    }
    int bucket = SensorWindow.bucketOf(reading.value);
    minute.addToSketch(bucket);
    hour.addToSketch(bucket);
    minute.add(reading.time, reading.value);
    hour.add(reading.time, reading.value);
    day.add(reading.time, reading.value);
    return true;
  }

  private static long startOf(long time, int table) {
    return time - Math.floorMod(time, SIZES_MS[table]);
  }

  private static Series seriesOf(Sensor sensor, String metric) {
    for (Series series : sensor.series) {
      if (series.metric.equals(metric)) {
        return series;
      }
    }
    Series series = new Series();
    series.metric = metric;
    sensor.series = appended(sensor.series, series);
    return series;
  }

  private static SensorWindow windowOf(Series series, int table, long time) {
    for (SensorWindow window : series.windows) {
      if (window.table == table && window.start <= time && time < window.end) {
        return window;
      }
    }
    SensorWindow window = new SensorWindow();
    window.table = table;
    window.start = startOf(time, table);
    window.end = window.start + SIZES_MS[table];
    series.windows = appended(series.windows, window);
    return window;
  }

  private static <T> T[] appended(T[] items, T item) {
    T[] longer = Arrays.copyOf(items, items.length + 1);
    longer[items.length] = item;
    return longer;
  }

  private static CassandraSink.Upsert latestRow(String sensor, Series s) {
    Instant start = Instant.ofEpochMilli(s.time), end = Instant.ofEpochMilli(s.time + 1);
    return new CassandraSink.Upsert(
        LATEST, sensor, s.metric, start, end, s.value, s.unit, s.site, 0L, false, 0, s.partition, s.offset, s.offset);
  }

  private static CassandraSink.Upsert windowRow(String sensor, Series s, SensorWindow w, boolean isFinal) {
    Instant start = Instant.ofEpochMilli(w.start), end = Instant.ofEpochMilli(w.end);
    LocalDate day = LocalDate.ofEpochDay(Math.floorDiv(w.start, DAY_MS));
    double mean = w.sum / w.count;
    if (w.table == DAYS) {
      return new CassandraSink.Upsert(
          DAYS, s.site, day, start, sensor, s.metric, end, w.count, w.sum, mean, w.min, w.max, w.first, w.last,
          w.stddev(), w.duplicates, isFinal, 0, s.partition, s.offset, s.offset);
    }
    return new CassandraSink.Upsert(
        w.table, sensor, s.metric, w.table == MINUTES ? day : day.withDayOfMonth(1), start, end, w.count, w.sum, mean,
        w.min, w.max, w.first, w.last, w.stddev(), w.quantile(0.5), w.quantile(0.95), w.quantile(0.99), w.duplicates,
        isFinal, 0, s.partition, s.offset, s.offset);
  }
}
