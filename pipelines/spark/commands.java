// The listener of `commands.py`. Janino compiles it, and knows neither generics nor lambdas.

import java.util.ArrayList;
import java.util.HashMap;
import java.util.Iterator;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import org.apache.spark.SparkContext;
import org.apache.spark.scheduler.SparkListener;
import org.apache.spark.scheduler.SparkListenerEvent;
import org.apache.spark.sql.catalyst.plans.logical.Command;
import org.apache.spark.sql.catalyst.plans.logical.Union;
import org.apache.spark.sql.execution.ui.SparkListenerSQLExecutionEnd;
import org.apache.spark.sql.execution.ui.SparkListenerSQLExecutionStart;

// Posted twice, so that the listener sees its start and its end in order with Spark's events.
public class Window implements SparkListenerEvent {
    public final String tag;
    public final String setting;
    public final String prefix;
    // The fields of `Commands`, in their order.
    public final List[] commands = {new ArrayList(), new ArrayList(), new ArrayList(), new ArrayList()};
    public final CountDownLatch closed = new CountDownLatch(1);

    public Window(String tag, String setting, String prefix) {
        this.tag = tag;
        this.setting = setting;
        this.prefix = prefix;
    }

    public List commands(int field) {
        return commands[field];
    }

    public boolean logEvent() {
        return false;
    }
}

public class CommandListener extends SparkListener {
    private final SparkContext context;
    private final String ignoredTag;
    private final String scriptTag;
    private final List windows = new ArrayList();
    // For each running execution, its first event, and the windows that are to get its command with the field for it.
    private final Map starts = new HashMap();
    private final Map running = new HashMap();

    public CommandListener(SparkContext context, String ignoredTag, String scriptTag) {
        this.context = context;
        this.ignoredTag = ignoredTag;
        this.scriptTag = scriptTag;
        context.listenerBus().addToQueue(this, "rollforwardCommands");
    }

    public Window open(String tag, String setting, String prefix) {
        Window window = new Window(tag, setting, prefix);
        context.listenerBus().post(window);
        return window;
    }

    // An interrupt is left for Spark, so that it cannot fail a call that has succeeded.
    public boolean close(Window window, int timeoutSeconds) {
        context.listenerBus().post(window);
        boolean isInterrupted = false;
        try {
            while (true) {
                try {
                    return window.closed.await((long) timeoutSeconds, TimeUnit.SECONDS);
                } catch (InterruptedException interrupt) {
                    isInterrupted = true;
                }
            }
        } finally {
            if (isInterrupted) Thread.currentThread().interrupt();
        }
    }

    public void onOtherEvent(SparkListenerEvent event) {
        if (event instanceof Window) {
            if (windows.remove(event)) ((Window) event).closed.countDown();
            else windows.add(event);
        } else if (event instanceof SparkListenerSQLExecutionStart) {
            started((SparkListenerSQLExecutionStart) event);
        } else if (event instanceof SparkListenerSQLExecutionEnd) {
            ended((SparkListenerSQLExecutionEnd) event);
        }
    }

    private void started(SparkListenerSQLExecutionStart start) {
        if (start.jobTags().contains(ignoredTag)) return;
        Map tagged = new HashMap();
        Map others = new HashMap();
        for (Iterator each = windows.iterator(); each.hasNext();) {
            Window window = (Window) each.next();
            if (start.jobTags().contains(window.tag)) tagged.put(window, Integer.valueOf(0));
            else if (start.jobTags().contains(scriptTag)) others.put(window, Integer.valueOf(1));
            else if (start.jobGroupId().isEmpty()) others.put(window, Integer.valueOf(2));
        }
        Map fields = tagged.isEmpty() ? others : tagged;
        if (fields.isEmpty()) return;
        running.put(Long.valueOf(start.executionId()), fields);
        starts.put(Long.valueOf(start.executionId()), start);
    }

    private void ended(SparkListenerSQLExecutionEnd end) {
        Map fields = (Map) running.remove(Long.valueOf(end.executionId()));
        Object start = starts.remove(Long.valueOf(end.executionId()));
        if (fields == null || end.qe() == null) return;
        List lists = new ArrayList();
        for (Iterator each = fields.keySet().iterator(); each.hasNext();) {
            Window window = (Window) each.next();
            lists.add(window.commands(((Integer) fields.get(window)).intValue()));
            if (!hasSetting(window, (SparkListenerSQLExecutionStart) start, end)) lists.add(window.commands(3));
        }
        add(end.qe().logical(), lists);
    }

    private boolean hasSetting(Window window, SparkListenerSQLExecutionStart start, SparkListenerSQLExecutionEnd end) {
        scala.Option found = start.modifiedConfigs().get(window.setting);
        String value = found.isEmpty() ? "" : (String) found.get();
        // Spark hides a value with a word such as "token". The session's may have changed since the start.
        if (value.endsWith("(redacted)")) value = end.qe().sparkSession().conf().get(window.setting, "");
        return value.startsWith(window.prefix);
    }

    // FROM with several INSERTs is a union of commands.
    private void add(Object plan, List lists) {
        if (plan instanceof Command) {
            for (Iterator each = lists.iterator(); each.hasNext();) ((List) each.next()).add(plan);
        } else if (plan instanceof Union) {
            scala.collection.IterableOnce children = ((Union) plan).children();
            for (scala.collection.Iterator each = children.iterator(); each.hasNext();) add(each.next(), lists);
        }
    }
}
