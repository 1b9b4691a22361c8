<project xmlns="http://maven.apache.org/POM/4.0.0">
  <!-- Only lists the libraries of the programs in this folder. -->
  <modelVersion>4.0.0</modelVersion>
  <groupId>fluvial</groupId>
  <artifactId>debezium-trial</artifactId>
  <version>1</version>
  <properties>
    <debezium.version>3.7.1.Final</debezium.version>
  </properties>
  <dependencies>
    <dependency>
      <groupId>io.debezium</groupId>
      <artifactId>debezium-embedded</artifactId>
      <version>${debezium.version}</version>
    </dependency>
    <dependency>
      <groupId>io.debezium</groupId>
      <artifactId>debezium-connector-postgres</artifactId>
      <version>${debezium.version}</version>
    </dependency>
  </dependencies>
</project>
