import java.rmi.registry.LocateRegistry;
import javax.management.ObjectName;
import javax.management.remote.rmi.RMIConnector;
import javax.management.remote.rmi.RMIServer;

/** Does what "nodetool flush" does, for the node on this machine: Flush JMX_PORT KEYSPACE. */
public final class Flush {
  public static void main(String[] args) throws Exception {
    // The servers' Java runtime lacks the module that resolves the usual URL.
    RMIServer server = (RMIServer) LocateRegistry.getRegistry("127.0.0.1", Integer.parseInt(args[0])).lookup("jmxrmi");
    try (RMIConnector connector = new RMIConnector(server, null)) {
      connector.connect();
      connector
          .getMBeanServerConnection()
          .invoke(
              new ObjectName("org.apache.cassandra.db:type=StorageService"),
              "forceKeyspaceFlush",
              new Object[] {args[1], new String[0]},
              new String[] {String.class.getName(), String[].class.getName()});
    }
  }
}
