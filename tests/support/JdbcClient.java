import java.sql.Connection;
import java.sql.DatabaseMetaData;
import java.sql.DriverManager;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;

/** Lists tables and columns as database tools do, and runs a statement with a parameter: URL, password, statement, value. */
public class JdbcClient {
    public static void main(String[] arguments) throws SQLException {
        try (Connection connection = DriverManager.getConnection(arguments[0], "analyst", arguments[1])) {
            connection.setReadOnly(true);
            connection.setAutoCommit(false);
            DatabaseMetaData database = connection.getMetaData();
            print("catalogs", database.getCatalogs(), "TABLE_CAT");
            print("tables", database.getTables("fluvial", null, "%", new String[] {"TABLE", "VIEW"}), "TABLE_NAME");
            print("columns", database.getColumns("fluvial", null, "meter_day", "%"), "COLUMN_NAME", "TYPE_NAME");
            print("keys", database.getPrimaryKeys("fluvial", null, "meter_day"), "COLUMN_NAME");
            try (PreparedStatement statement = connection.prepareStatement(arguments[2])) {
                statement.setString(1, arguments[3]);
                statement.setMaxRows(1);
                print("rows", statement.executeQuery(), "sensor_id", "window_start", "count", "final");
            }
            connection.commit();
        }
    }

    private static void print(String label, ResultSet rows, String... columns) throws SQLException {
        StringBuilder line = new StringBuilder(label);
        while (rows.next()) {
            for (String column : columns) {
                line.append(' ').append(rows.getObject(column));
            }
        }
        System.out.println(line);
    }
}
