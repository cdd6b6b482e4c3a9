import java.sql.*;
import java.util.Arrays;

public class Program {
    static void print(ResultSet rows) throws SQLException {
        ResultSetMetaData columns = rows.getMetaData();
        while (rows.next()) {
            for (int i = 1; i <= columns.getColumnCount(); i++) {
                String value = Arrays.deepToString(new Object[] {rows.getObject(i)});
                System.out.println(columns.getColumnName(i) + " " + columns.getColumnTypeName(i) + " " + value);
            }
        }
    }

    public static void main(String[] arguments) throws SQLException {
        try (Connection db = DriverManager.getConnection("jdbc:sqlite:" + arguments[0])) {
            Statement statement = db.createStatement();
            statement.executeUpdate("CREATE TABLE notes(id INTEGER PRIMARY KEY, body TEXT UNIQUE, data BLOB)");
            db.setAutoCommit(false);
            PreparedStatement insert = db.prepareStatement("INSERT INTO notes(body, data) VALUES(?, ?)");
            for (String body : new String[] {"café", "tea"}) {
                insert.setString(1, body);
                insert.setBytes(2, new byte[] {0, -1});
                insert.addBatch();
            }
            System.out.println(Arrays.toString(insert.executeBatch()));
            print(insert.getGeneratedKeys());
            Savepoint savepoint = db.setSavepoint();
            System.out.println(statement.executeUpdate("DELETE FROM notes"));
            db.rollback(savepoint);
            db.commit();
            try {
                statement.executeUpdate("INSERT INTO notes(body) VALUES('tea')");
            } catch (SQLException error) {
                System.out.println(error.getMessage());
            }
            print(statement.executeQuery("SELECT * FROM notes ORDER BY id"));
            print(db.getMetaData().getTables(null, null, "%", new String[] {"TABLE"}));
            print(db.getMetaData().getColumns(null, null, "notes", "%"));
        }
    }
}
