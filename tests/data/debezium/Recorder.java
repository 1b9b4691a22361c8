import io.debezium.embedded.Connect;
import io.debezium.engine.DebeziumEngine;
import java.nio.charset.StandardCharsets;
import java.nio.file.*;
import java.sql.*;
import java.util.*;
import java.util.concurrent.*;
import org.apache.kafka.connect.data.Schema;
import org.apache.kafka.connect.json.JsonConverter;

/** Changes a table of orders, and writes Debezium's records and PostgreSQL's results. See README.md. */
public class Recorder {
    static final List<String> lines = new CopyOnWriteArrayList<>();
    static final JsonConverter converter = new JsonConverter();
    static String port;
    static Connection database;

    public static void main(String[] arguments) throws Exception {
        port = arguments[0];
        database = connect();
        converter.configure(Map.of("schemas.enable", "true"), false);
        execute("CREATE TABLE orders (id bigint PRIMARY KEY, customer text NOT NULL, country text, status text NOT NULL,"
            + " amount numeric(12, 2) NOT NULL, ordered timestamptz DEFAULT now(), due date, packed timestamp, note text)");
        execute("ALTER TABLE orders ALTER note SET STORAGE EXTERNAL");
        insert(1, 4);
        try (var engine = start("first")) {
            checkpoint("snapshot", 4);
            insert(5, 6);
            execute("UPDATE orders SET status = 'paid', amount = amount - 25 WHERE id IN (1, 5)");
            execute("DELETE FROM orders WHERE id = 2");
            execute("UPDATE orders SET id = 30 WHERE id = 3");
            insert(2, 2);
            checkpoint("changes", 14);
            execute("BEGIN; TRUNCATE orders");
            insert(5, 9);
            execute("COMMIT");
            checkpoint("truncation", 20);
            execute("UPDATE orders SET note = repeat('x', 2100) WHERE id = 9");
            execute("UPDATE orders SET status = 'sent' WHERE id = 9");
            execute("UPDATE orders SET note = NULL WHERE id = 9");
            checkpoint("toast", 23);
        }
        // The new slot does not have this change, so only the snapshot shows it.
        execute("UPDATE orders SET status = 'returned' WHERE id = 6");
        execute("SELECT pg_create_logical_replication_slot('second', 'pgoutput')");
        // This change is before the snapshot in the log, but is committed after it.
        Connection slow = connect();
        slow.createStatement().execute("BEGIN; UPDATE orders SET amount = 1000.01 WHERE id = 7");
        execute("CREATE TABLE advances_the_log (n int)");
        try (var engine = start("second")) {
            checkpoint("second snapshot", 28);
            slow.createStatement().execute("COMMIT");
            execute("DELETE FROM orders WHERE id = 8");
            checkpoint("end", 31);
        }
        System.exit(0);
    }

    static Connection connect() throws SQLException {
        return new org.postgresql.Driver().connect("jdbc:postgresql://127.0.0.1:" + port + "/postgres?user=postgres", null);
    }

    static void execute(String statement) throws SQLException {
        database.createStatement().execute(statement);
    }

    static void insert(int first, int last) throws SQLException {
        execute("INSERT INTO orders SELECT n, 'customer' || n % 4, (ARRAY['de', 'fr'])[n % 3], 'new', n * 19.9, now(),"
            + " current_date + n, localtimestamp FROM generate_series(" + first + ", " + last + ") n");
    }

    static void checkpoint(String name, int records) throws Exception {
        while (lines.size() < records) Thread.sleep(50);
        ResultSet result = database.createStatement().executeQuery("""
            SELECT jsonb_build_object('name', '%s', 'records', %d, 'orders', (SELECT jsonb_agg(o) FROM orders o),
              'revenue', (SELECT jsonb_agg(r) FROM
                (SELECT status, country, count(*) AS orders, sum(amount) AS revenue FROM orders GROUP BY 1, 2) r),
              'customer_total', (SELECT jsonb_agg(t) FROM (SELECT customer, sum(amount) AS total FROM orders GROUP BY 1) t))
            """.formatted(name, records));
        result.next();
        Files.writeString(Path.of("postgresql.ndjson"), result.getString(1) + "\n", StandardOpenOption.CREATE, StandardOpenOption.APPEND);
        Files.write(Path.of("records.ndjson"), lines);
    }

    static String toJson(Schema schema, Object value) {
        return value == null ? "null" : new String(converter.fromConnectData("", schema, value), StandardCharsets.UTF_8);
    }

    static AutoCloseable start(String slot) throws Exception {
        Properties properties = new Properties();
        properties.load(new java.io.StringReader("""
            name=shop
            connector.class=io.debezium.connector.postgresql.PostgresConnector
            offset.storage=org.apache.kafka.connect.storage.MemoryOffsetBackingStore
            database.hostname=127.0.0.1
            database.port=%s
            database.user=postgres
            database.dbname=postgres
            topic.prefix=shop
            plugin.name=pgoutput
            slot.name=%s
            skipped.operations=none
            """.formatted(port, slot)));
        var engine = DebeziumEngine.create(Connect.class).using(properties)
            .using((isSuccess, message, error) -> { if (error != null) { error.printStackTrace(); System.exit(1); } })
            .notifying(event -> {
                var record = event.value();
                lines.add("{\"key\":" + toJson(record.keySchema(), record.key())
                    + ",\"value\":" + toJson(record.valueSchema(), record.value()) + "}");
            }).build();
        new Thread(engine).start();
        return engine;
    }
}
