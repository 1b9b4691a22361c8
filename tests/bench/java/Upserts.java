import java.time.LocalDateTime;
import java.time.ZoneOffset;
import org.apache.flink.api.common.functions.MapFunction;
import org.apache.flink.types.Row;

/** Turns changes into upserts. All changes of a row pass one instance, so its count orders their writes. */
public final class Upserts implements MapFunction<Row, CassandraSink.Upsert> {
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
