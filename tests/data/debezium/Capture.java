import io.debezium.embedded.Connect;
import io.debezium.engine.DebeziumEngine;
import java.io.*;
import java.nio.charset.StandardCharsets;
import java.util.*;
import org.apache.kafka.connect.data.Schema;
import org.apache.kafka.connect.json.JsonConverter;
import org.apache.kafka.connect.source.SourceRecord;

/** Runs a connector with the properties on standard input, and appends its records to a file. See README.md. */
public class Capture {
    static final JsonConverter converter = new JsonConverter();

    public static void main(String[] arguments) throws Exception {
        converter.configure(Map.of("schemas.enable", "true", "replace.null.with.default", "false"), false);
        var flattening = new io.debezium.transforms.ExtractNewRecordState<SourceRecord>();
        flattening.configure(Map.of("delete.tombstone.handling.mode", "rewrite", "replace.null.with.default", "false"));
        Properties properties = new Properties();
        properties.load(System.in);
        var output = new PrintStream(new FileOutputStream(arguments[0], true), true, StandardCharsets.UTF_8);
        DebeziumEngine.create(Connect.class).using(properties)
            .using((isSuccess, message, error) -> { if (error != null) { error.printStackTrace(); System.exit(1); } })
            .notifying(event -> {
                var record = event.value();
                var flattened = flattening.apply(record);
                output.println("{\"topic\":\"%s\",\"key\":%s,\"value\":%s,\"flattened\":%s}".formatted(
                    record.topic(),
                    toJson(record.keySchema(), record.key()),
                    toJson(record.valueSchema(), record.value()),
                    flattened == null ? "null" : toJson(flattened.valueSchema(), flattened.value())));
            }).build().run();
    }

    static String toJson(Schema schema, Object value) {
        return value == null ? "null" : new String(converter.fromConnectData("", schema, value), StandardCharsets.UTF_8);
    }
}
