import java.util.function.BiFunction;
import org.apache.spark.sql.Dataset;
import org.apache.spark.sql.catalyst.rules.Rule;
import org.apache.spark.sql.catalyst.trees.TreeNode;
import org.apache.spark.sql.execution.datasources.v2.StreamingDataSourceV2ScanRelation;
import org.apache.spark.sql.execution.streaming.Sink;
import org.apache.spark.sql.execution.streaming.runtime.StreamExecution;

public class ArrowRule extends Rule {
    private final BiFunction python;
    private Thread owner;

    public ArrowRule(BiFunction python) { this.python = python; }

    public TreeNode apply(TreeNode plan) {
        scala.collection.Iterator leaves = ((scala.collection.IterableOnce) plan.collectLeaves()).iterator();
        while (leaves.hasNext()) {
            Object leaf = leaves.next();
            if (leaf instanceof StreamingDataSourceV2ScanRelation) {
                // A query that is started from a batch's session inherits the rule.
                if (owner == null) owner = Thread.currentThread();
                Object result = owner == Thread.currentThread() ? python.apply(plan, leaf) : (Object) plan;
                if (result == null) throw new java.io.UncheckedIOException(new java.io.InterruptedIOException());
                return (TreeNode) result;
            }
        }
        return plan;
    }
}

public class ArrowSink implements Sink {
    private final StreamExecution query;
    private final Sink sink;
    private final BiFunction python;

    public ArrowSink(StreamExecution query, BiFunction python) {
        this.query = query;
        this.sink = (Sink) query.sink();
        this.python = python;
    }

    public void addBatch(long batchId, Dataset rows) {
        if (Boolean.TRUE.equals(python.apply(Long.valueOf(batchId), rows))) return;
        // Python may have caught the interrupt with which the query was stopped.
        if (!query.isActive()) throw new java.io.UncheckedIOException(new java.io.InterruptedIOException());
        sink.addBatch(batchId, rows);
    }

    public String name() { return sink.name(); }
    public org.apache.spark.sql.types.StructType schema() { return sink.schema(); }
    public java.util.Set capabilities() { return sink.capabilities(); }
    public String toString() { return ((Object) sink).toString(); }
}
