// Runs Kafka's command-line tools in one JVM. Reads one command per line; prints its exit code and output on one line.

import java.io.ByteArrayOutputStream;
import java.io.PrintStream;
import java.util.*;
import java.util.concurrent.atomic.AtomicInteger;
import org.apache.kafka.clients.admin.*;
import org.apache.kafka.common.*;
import org.apache.kafka.common.utils.Exit;

public class Tools {
    public static void main(String[] unused) {
        PrintStream replies = System.out;
        ByteArrayOutputStream output = new ByteArrayOutputStream();
        System.setOut(new PrintStream(output, true));
        System.setErr(System.out);
        AtomicInteger exitCode = new AtomicInteger();
        Exit.setExitProcedure((code, message) -> exitCode.accumulateAndGet(code, Math::max));
        Scanner commands = new Scanner(System.in);
        while (commands.hasNextLine()) {
            String[] words = commands.nextLine().split(" ");
            String[] args = Arrays.copyOfRange(words, 1, words.length);
            try {
                switch (words[0]) {
                    case "kafka-acls.sh" -> org.apache.kafka.tools.AclCommand.main(args);
                    case "kafka-configs.sh" -> kafka.admin.ConfigCommand.main(args);
                    case "kafka-topics.sh" -> org.apache.kafka.tools.TopicCommand.main(args);
                    case "rotate-leaders" -> rotateLeaders(args[0]);
                    default -> throw new IllegalArgumentException("unknown tool " + words[0]);
                }
            } catch (Throwable error) {
                error.printStackTrace();
                exitCode.set(1);
            }
            replies.println(exitCode.getAndSet(0) + " " + output.toString().replace('\n', ' '));
            output.reset();
        }
    }

    // Makes the next replica of every partition its leader.
    static void rotateLeaders(String brokers) throws Exception {
        try (Admin admin = Admin.create(Map.<String, Object>of("bootstrap.servers", brokers))) {
            var assignments = new HashMap<TopicPartition, Optional<NewPartitionReassignment>>();
            for (var topic : admin.describeTopics(admin.listTopics().names().get()).allTopicNames().get().values()) {
                for (var partition : topic.partitions()) {
                    var replicas = new ArrayList<>(partition.replicas().stream().map(Node::id).toList());
                    Collections.rotate(replicas, -1 - replicas.indexOf(partition.leader().id()));
                    var key = new TopicPartition(topic.name(), partition.partition());
                    assignments.put(key, Optional.of(new NewPartitionReassignment(replicas)));
                }
            }
            admin.alterPartitionReassignments(assignments).all().get();
            var errors = admin.electLeaders(ElectionType.PREFERRED, assignments.keySet()).partitions().get();
            if (errors.values().stream().allMatch(Optional::isPresent)) {
                throw new IllegalStateException("no leader has moved: " + errors);
            }
        }
    }
}
