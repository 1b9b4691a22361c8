import java.rmi.registry.LocateRegistry;
import java.util.List;
import java.util.Map;
import javax.management.MBeanServerConnection;
import javax.management.ObjectName;
import javax.management.remote.rmi.RMIConnector;
import javax.management.remote.rmi.RMIServer;

/**
 * Flushes a keyspace of the node on this machine, waits for the compactions that are due, and prints the seconds that
 * both took: Flush JMX_PORT KEYSPACE. It prints nothing if the node has no management beans.
 */
public final class Flush {
  private static final long POLL_MILLIS = 50;
  // A compaction is only listed a moment after the flush or compaction that causes it.
  private static final long QUIET_NANOS = 500_000_000;

  public static void main(String[] args) throws Exception {
    // The servers' Java runtime lacks the module that resolves the usual URL.
    RMIServer server = (RMIServer) LocateRegistry.getRegistry("127.0.0.1", Integer.parseInt(args[0])).lookup("jmxrmi");
    String keyspace = args[1];
    try (RMIConnector connector = new RMIConnector(server, null)) {
      connector.connect();
      MBeanServerConnection node = connector.getMBeanServerConnection();
      ObjectName storage = new ObjectName("org.apache.cassandra.db:type=StorageService");
      if (!node.isRegistered(storage)) {
        return;
      }
      long started = System.nanoTime();
      node.invoke(
          storage,
          "forceKeyspaceFlush",
          new Object[] {keyspace, new String[0]},
          new String[] {String.class.getName(), String[].class.getName()});
      long lastBusy = System.nanoTime();
      while (System.nanoTime() - lastBusy < QUIET_NANOS) {
        Thread.sleep(POLL_MILLIS);
        if (isCompacting(node, keyspace)) {
          lastBusy = System.nanoTime();
        }
      }
      System.out.println((lastBusy - started) / 1e9);
    }
  }

  private static boolean isCompacting(MBeanServerConnection node, String keyspace) throws Exception {
    ObjectName manager = new ObjectName("org.apache.cassandra.db:type=CompactionManager");
    List<Map<String, String>> compactions = (List<Map<String, String>>) node.getAttribute(manager, "Compactions");
    return compactions.stream().anyMatch(compaction -> keyspace.equals(compaction.get("keyspace")));
  }
}
