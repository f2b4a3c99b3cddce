// The listener of `commands.py`. Janino compiles it, and knows neither generics nor lambdas.

import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.Iterator;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.TimeUnit;
import org.apache.spark.SparkContext;
import org.apache.spark.scheduler.SparkListener;
import org.apache.spark.scheduler.SparkListenerEvent;
import org.apache.spark.sql.catalyst.plans.logical.Command;
import org.apache.spark.sql.catalyst.plans.logical.Union;
import org.apache.spark.sql.execution.QueryExecution;
import org.apache.spark.sql.execution.SQLExecution;
import org.apache.spark.sql.execution.ui.SparkListenerSQLExecutionEnd;
import org.apache.spark.sql.execution.ui.SparkListenerSQLExecutionStart;

// Posted twice, so that the listener sees its start and its end in order with Spark's events.
public class Window implements SparkListenerEvent {
    public final String tag;
    public final String setting;
    public final String prefix;
    public final String ownPrefix;
    // The script's executions whose last event it waits for before it closes.
    public final Set awaited = new HashSet();
    // The fields of `Commands`, in their order.
    public final List[] commands = {new ArrayList(), new ArrayList(), new ArrayList(), new ArrayList()};
    public final CountDownLatch closed = new CountDownLatch(1);

    public Window(String tag, String setting, String prefix, String ownPrefix) {
        this.tag = tag;
        this.setting = setting;
        this.prefix = prefix;
        this.ownPrefix = ownPrefix;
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
    private final List closing = new ArrayList();
    // By the id of a running execution: its first event, and the windows that were open then.
    private final Map starts = new HashMap();
    private final Map running = new HashMap();
    // Those of the script's thread. They concern each window that they overlap.
    private final Set ofScript = new HashSet();

    public CommandListener(SparkContext context, String ignoredTag, String scriptTag) {
        this.context = context;
        this.ignoredTag = ignoredTag;
        this.scriptTag = scriptTag;
        context.listenerBus().addToQueue(this, "rollforwardCommands");
    }

    public Window open(String tag, String setting, String prefix, String ownPrefix) {
        Window window = new Window(tag, setting, prefix, ownPrefix);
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
            if (windows.remove(event)) beginClosing((Window) event);
            else windows.add(event);
        } else if (event instanceof SparkListenerSQLExecutionStart) {
            started((SparkListenerSQLExecutionStart) event);
        } else if (event instanceof SparkListenerSQLExecutionEnd) {
            ended((SparkListenerSQLExecutionEnd) event);
        }
    }

    private void started(SparkListenerSQLExecutionStart start) {
        if (start.jobTags().contains(ignoredTag)) return;
        Long id = Long.valueOf(start.executionId());
        List tagged = new ArrayList();
        for (Iterator each = windows.iterator(); each.hasNext();) {
            Window window = (Window) each.next();
            if (start.jobTags().contains(window.tag)) tagged.add(window);
        }
        if (tagged.isEmpty() && start.jobTags().contains(scriptTag)) {
            ofScript.add(id);
        } else if (!tagged.isEmpty() || (start.jobGroupId().isEmpty() && !windows.isEmpty())) {
            starts.put(id, start);
            running.put(id, tagged.isEmpty() ? new ArrayList(windows) : tagged);
        }
    }

    private void ended(SparkListenerSQLExecutionEnd end) {
        Long id = Long.valueOf(end.executionId());
        if (ofScript.remove(id)) scriptEnded(id, end.qe());
        SparkListenerSQLExecutionStart start = (SparkListenerSQLExecutionStart) starts.remove(id);
        List concerned = (List) running.remove(id);
        if (start == null || end.qe() == null) return;
        for (Iterator each = concerned.iterator(); each.hasNext();) {
            Window window = (Window) each.next();
            String value = valueOf(window.setting, start, end);
            boolean hasOwnValue = !window.ownPrefix.isEmpty() && value.startsWith(window.ownPrefix);
            add(end.qe().logical(), window.commands(hasOwnValue || start.jobTags().contains(window.tag) ? 0 : 2));
            if (!value.startsWith(window.prefix)) add(end.qe().logical(), window.commands(3));
        }
    }

    private String valueOf(String setting, SparkListenerSQLExecutionStart start, SparkListenerSQLExecutionEnd end) {
        scala.Option found = start.modifiedConfigs().get(setting);
        String value = found.isEmpty() ? "" : (String) found.get();
        // Spark hides a value with a word such as "token". The session's may have changed since the start.
        return value.endsWith("(redacted)") ? end.qe().sparkSession().conf().get(setting, "") : value;
    }

    private void beginClosing(Window window) {
        for (Iterator each = ofScript.iterator(); each.hasNext();) {
            Long id = (Long) each.next();
            QueryExecution execution = SQLExecution.getQueryExecution(id.longValue());
            // Spark forgets an execution only after it has posted its last event.
            if (execution == null) window.awaited.add(id);
            else add(execution.logical(), window.commands(1));
        }
        if (window.awaited.isEmpty()) window.closed.countDown();
        else closing.add(window);
    }

    private void scriptEnded(Long id, QueryExecution execution) {
        for (Iterator each = windows.iterator(); execution != null && each.hasNext();) {
            add(execution.logical(), ((Window) each.next()).commands(1));
        }
        for (Iterator each = closing.iterator(); each.hasNext();) {
            Window window = (Window) each.next();
            if (window.awaited.remove(id) && execution != null) add(execution.logical(), window.commands(1));
            if (window.awaited.isEmpty()) {
                each.remove();
                window.closed.countDown();
            }
        }
    }

    // FROM with several INSERTs is a union of commands.
    private void add(Object plan, List commands) {
        if (plan instanceof Command) {
            commands.add(plan);
        } else if (plan instanceof Union) {
            scala.collection.IterableOnce children = ((Union) plan).children();
            for (scala.collection.Iterator each = children.iterator(); each.hasNext();) add(each.next(), commands);
        }
    }
}
