import java.nio.ByteBuffer;
import java.nio.ByteOrder;
import java.util.ArrayList;
import java.util.Arrays;
import java.util.List;
import java.util.Set;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicReference;
import org.apache.avro.io.BinaryData;
import org.apache.flink.api.common.serialization.AbstractDeserializationSchema;
import org.apache.flink.api.common.serialization.DeserializationSchema;
import org.apache.flink.api.common.serialization.SerializationSchema;
import org.apache.flink.api.common.typeinfo.TypeInformation;
import org.apache.flink.configuration.ConfigOption;
import org.apache.flink.configuration.ConfigOptions;
import org.apache.flink.configuration.ReadableConfig;
import org.apache.flink.table.connector.ChangelogMode;
import org.apache.flink.table.connector.format.DecodingFormat;
import org.apache.flink.table.connector.format.EncodingFormat;
import org.apache.flink.table.connector.sink.DynamicTableSink;
import org.apache.flink.table.connector.source.DynamicTableSource;
import org.apache.flink.table.data.DecimalData;
import org.apache.flink.table.data.GenericArrayData;
import org.apache.flink.table.data.GenericRowData;
import org.apache.flink.table.data.RowData;
import org.apache.flink.table.data.StringData;
import org.apache.flink.table.data.TimestampData;
import org.apache.flink.table.factories.DeserializationFormatFactory;
import org.apache.flink.table.factories.DynamicTableFactory;
import org.apache.flink.table.factories.SerializationFormatFactory;
import org.apache.flink.table.types.DataType;
import org.apache.flink.table.types.logical.DecimalType;
import org.apache.flink.table.types.logical.LogicalType;
import org.apache.flink.table.types.logical.TimestampType;
import org.apache.flink.types.RowKind;

/**
 * The format "framed-avro": Avro after a schema id, with one field for each column. It writes no nulls. Unlike Flink's
 * "avro-confluent", it builds no generic records, and neither copies nor decodes the texts that it reads.
 *
 * <p>With the option "changelog", Flink plans for removals among the rows that it reads. Written rows then end with a sign.
 */
public final class FramedAvro implements DeserializationFormatFactory, SerializationFormatFactory {
  /** When the first record was decoded, since this was last cleared. */
  static final AtomicReference<JvmUsage.Clocks> FIRST_READ = new AtomicReference<>();
  /** Whether a row was encoded since this was last cleared. */
  static final AtomicBoolean HAS_WRITTEN = new AtomicBoolean();

  private static final ConfigOption<Integer> SCHEMA_ID = ConfigOptions.key("schema-id").intType().defaultValue(0);
  private static final ConfigOption<Boolean> CHANGELOG =
      ConfigOptions.key("changelog").booleanType().defaultValue(false);
  private static final int FRAME_BYTES = 5;
  private static final int MAX_RECORD_BYTES = 1 << 16;

  private enum Field {
    INT,
    LONG,
    DOUBLE,
    DECIMAL,
    TEXT,
    TEXTS,
    MILLIS,
    MICROS;

    static Field of(LogicalType type) {
      return switch (type.getTypeRoot()) {
        case INTEGER, DATE -> INT;
        case BIGINT -> LONG;
        case DOUBLE -> DOUBLE;
        case DECIMAL -> DECIMAL;
        case VARCHAR -> TEXT;
        case ARRAY -> TEXTS;
        case TIMESTAMP_WITHOUT_TIME_ZONE -> ((TimestampType) type).getPrecision() == 3 ? MILLIS : MICROS;
        default -> throw new IllegalArgumentException("framed-avro has no " + type);
      };
    }

    static Field[] allOf(DataType row) {
      return row.getLogicalType().getChildren().stream().map(Field::of).toArray(Field[]::new);
    }
  }

  @Override
  public String factoryIdentifier() {
    return "framed-avro";
  }

  @Override
  public Set<ConfigOption<?>> requiredOptions() {
    return Set.of();
  }

  @Override
  public Set<ConfigOption<?>> optionalOptions() {
    return Set.of(SCHEMA_ID, CHANGELOG);
  }

  @Override
  public DecodingFormat<DeserializationSchema<RowData>> createDecodingFormat(
      DynamicTableFactory.Context table, ReadableConfig options) {
    return new DecodingFormat<DeserializationSchema<RowData>>() {
      @Override
      public DeserializationSchema<RowData> createRuntimeDecoder(DynamicTableSource.Context context, DataType row) {
        return new Reader(row, context.createTypeInformation(row));
      }

      @Override
      public ChangelogMode getChangelogMode() {
        return chooseChangelogMode(options);
      }
    };
  }

  @Override
  public EncodingFormat<SerializationSchema<RowData>> createEncodingFormat(
      DynamicTableFactory.Context table, ReadableConfig options) {
    return new EncodingFormat<SerializationSchema<RowData>>() {
      @Override
      public SerializationSchema<RowData> createRuntimeEncoder(DynamicTableSink.Context context, DataType row) {
        return new Writer(Field.allOf(row), options.get(SCHEMA_ID), options.get(CHANGELOG));
      }

      @Override
      public ChangelogMode getChangelogMode() {
        return chooseChangelogMode(options);
      }
    };
  }

  private static ChangelogMode chooseChangelogMode(ReadableConfig options) {
    return options.get(CHANGELOG) ? ChangelogMode.all() : ChangelogMode.insertOnly();
  }

  private static final class Reader extends AbstractDeserializationSchema<RowData> {
    private final Field[] fields;
    private final Boolean[] isNullable;
    private final LogicalType[] types;
    private int position;

    Reader(DataType row, TypeInformation<RowData> type) {
      super(type);
      fields = Field.allOf(row);
      types = row.getLogicalType().getChildren().toArray(LogicalType[]::new);
      isNullable = row.getLogicalType().getChildren().stream().map(LogicalType::isNullable).toArray(Boolean[]::new);
    }

    @Override
    public RowData deserialize(byte[] data) {
      if (FIRST_READ.get() == null) {
        FIRST_READ.compareAndSet(null, JvmUsage.Clocks.now());
      }
      if (data == null) {
        return null; // a mark of one of fluvial's views
      }
      position = FRAME_BYTES;
      GenericRowData row = new GenericRowData(fields.length);
      for (int i = 0; i < fields.length; i++) {
        boolean isNull = isNullable[i] && readLong(data) == 0;
        if (!isNull) {
          row.setField(i, fields[i] == Field.DECIMAL ? readDecimal((DecimalType) types[i], data) : readField(fields[i], data));
        }
      }
      return row;
    }

    private Object readField(Field field, byte[] data) {
      if (field == Field.DOUBLE) {
        position += Double.BYTES;
        return ByteBuffer.wrap(data).order(ByteOrder.LITTLE_ENDIAN).getDouble(position - Double.BYTES);
      }
      long number = readLong(data);
      return switch (field) {
        case INT -> Integer.valueOf((int) number);
        case LONG -> Long.valueOf(number);
        case MILLIS -> TimestampData.fromEpochMillis(number);
        case MICROS -> TimestampData.fromEpochMillis(Math.floorDiv(number, 1000), 1000 * Math.floorMod(number, 1000));
        case TEXT -> {
          StringData text = StringData.fromBytes(data, position, (int) number);
          position += (int) number;
          yield text;
        }
        case TEXTS -> readTexts(number, data);
        default -> throw new IllegalArgumentException("framed-avro reads no " + field);
      };
    }

    /** Reads a decimal of up to 18 digits, which are in two's complement with the highest byte first. */
    private DecimalData readDecimal(DecimalType type, byte[] data) {
      int length = (int) readLong(data);
      long digits = data[position];
      for (int i = 1; i < length; i++) {
        digits = digits << 8 | (data[position + i] & 0xFF);
      }
      position += length;
      return DecimalData.fromUnscaledLong(digits, type.getPrecision(), type.getScale());
    }

    /** Reads the blocks of an array whose items may be null. */
    private GenericArrayData readTexts(long firstBlockItems, byte[] data) {
      List<Object> texts = new ArrayList<>();
      for (long items = firstBlockItems; items != 0; items = readLong(data)) {
        for (long i = 0; i < items; i++) {
          boolean isNull = readLong(data) == 0;
          texts.add(isNull ? null : readField(Field.TEXT, data));
        }
      }
      return new GenericArrayData(texts.toArray());
    }

    private long readLong(byte[] data) {
      long zigzag = 0;
      for (int shift = 0; ; shift += 7) {
        byte next = data[position++];
        zigzag |= (next & 0x7FL) << shift;
        if (next >= 0) {
          return (zigzag >>> 1) ^ -(zigzag & 1);
        }
      }
    }
  }

  private static final class Writer implements SerializationSchema<RowData> {
    private final Field[] fields;
    private final boolean hasSign;
    private final byte[] buffer;

    Writer(Field[] fields, int schemaId, boolean hasSign) {
      this.fields = fields;
      this.hasSign = hasSign;
      buffer = ByteBuffer.allocate(MAX_RECORD_BYTES).putInt(1, schemaId).array();
    }

    @Override
    public byte[] serialize(RowData row) {
      if (!HAS_WRITTEN.get()) {
        HAS_WRITTEN.set(true);
      }
      int position = FRAME_BYTES;
      for (int i = 0; i < fields.length; i++) {
        position += writeField(row, i, position);
      }
      if (hasSign) {
        boolean isAdded = row.getRowKind() == RowKind.INSERT || row.getRowKind() == RowKind.UPDATE_AFTER;
        position += BinaryData.encodeInt(isAdded ? 1 : -1, buffer, position);
      }
      return Arrays.copyOf(buffer, position);
    }

    /** Returns the number of bytes. */
    private int writeField(RowData row, int i, int position) {
      return switch (fields[i]) {
        case INT -> BinaryData.encodeInt(row.getInt(i), buffer, position);
        case LONG -> BinaryData.encodeLong(row.getLong(i), buffer, position);
        case DOUBLE -> BinaryData.encodeDouble(row.getDouble(i), buffer, position);
        case MILLIS -> BinaryData.encodeLong(row.getTimestamp(i, 3).getMillisecond(), buffer, position);
        case TEXT -> {
          byte[] text = row.getString(i).toBytes();
          int lengthBytes = BinaryData.encodeInt(text.length, buffer, position);
          System.arraycopy(text, 0, buffer, position + lengthBytes, text.length);
          yield lengthBytes + text.length;
        }
        default -> throw new IllegalArgumentException("framed-avro writes no " + fields[i]);
      };
    }
  }
}
