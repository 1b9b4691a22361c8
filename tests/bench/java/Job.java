import java.io.Serializable;
import org.apache.flink.configuration.Configuration;
import org.apache.flink.connector.kafka.source.KafkaSource;
import org.apache.flink.connector.kafka.source.KafkaSourceBuilder;
import org.apache.flink.connector.kafka.source.enumerator.initializer.OffsetsInitializer;
import org.apache.flink.streaming.api.environment.StreamExecutionEnvironment;
import org.apache.kafka.clients.consumer.ConsumerRecord;

/** The first arguments of a Flink job from Kafka into Cassandra, and the set-up that follows from them. */
record Job(
    String brokers,
    String topic,
    String group,
    String host,
    int port,
    String keyspace,
    String stateFolder,
    int slots)
    implements Serializable {
  static final int ARGUMENTS = 8;
  static final long LIVE_CHECKPOINT_MILLIS = 10_000;
  // A checkpoint empties the sink's buffer, so frequent ones would make its batches small.
  static final long BACKLOG_CHECKPOINT_MILLIS = 60_000;

  static Job parse(String[] args) {
    return new Job(
        args[0], args[1], args[2], args[3], Integer.parseInt(args[4]), args[5], args[6], Integer.parseInt(args[7]));
  }

  StreamExecutionEnvironment environment(long checkpointMillis) {
    Configuration configuration = new Configuration();
    configuration.setString("state.backend.type", "hashmap");
    configuration.setString("execution.checkpointing.dir", "file://" + stateFolder);
    configuration.setString("execution.checkpointing.min-pause", checkpointMillis + " ms");
    configuration.setString("restart-strategy.type", "none"); // a failure must end the benchmark
    configuration.setString("taskmanager.memory.network.min", "256mb");
    configuration.setString("taskmanager.memory.network.max", "256mb");
    StreamExecutionEnvironment environment = StreamExecutionEnvironment.createLocalEnvironment(slots, configuration);
    environment.enableCheckpointing(checkpointMillis);
    environment.getConfig().enableObjectReuse();
    return environment;
  }

  /** Tells the benchmark that the job has started: call it for the first record. */
  static void logReading(ConsumerRecord<?, ?> record) {
    System.out.println(record.topic() + ": reading [" + record.partition() + "]");
  }

  <T> KafkaSourceBuilder<T> source() {
    return source(topic);
  }

  <T> KafkaSourceBuilder<T> source(String topic) {
    return KafkaSource.<T>builder()
        .setBootstrapServers(brokers)
        .setTopics(topic)
        .setGroupId(group)
        .setStartingOffsets(OffsetsInitializer.earliest())
        .setProperty("max.poll.records", "10000")
        .setProperty("max.partition.fetch.bytes", "1048576");
  }
}
