package queues

import (
	"maps"
	"slices"

	"google.golang.org/protobuf/proto"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
	"github.com/holdfastdb/holdfast/console/ui/form"
	"github.com/holdfastdb/holdfast/console/ui/page"
)

var settings = form.Fields{
	{Name: "max_attempts", Label: "Attempts", Help: "After the last one, a task is dead."},
	{Name: "timeout", Label: "Timeout of an attempt", Help: "From 1s to 24h.", Seconds: true},
	{Name: "backoff.initial", Label: "First delay", Help: "After the first failure.", Seconds: true},
	{Name: "backoff.multiplier", Label: "Growth of the delay", Help: "The factor for each further failure."},
	{Name: "backoff.max", Label: "Longest delay", Seconds: true},
	{Name: "backoff.jitter", Label: "Jitter", Help: "The random fraction added to a delay, from 0 to 1."},
	{Name: "retention", Label: "Keep finished tasks for", Seconds: true},
	{Name: "dead_retention", Label: "Keep dead and failed tasks for", Help: "0s keeps them until they are discarded.", Seconds: true},
	{Name: "rate_policy", Label: "Rate-limit policy", Help: "Each leased task takes one token."},
	{Name: "max_running", Label: "Limit on running tasks", Help: "Across all workers. 0 for no limit."},
	{Name: "max_running_per_key", Label: "Limit for each fairness key", Help: "0 for no limit."},
	{Name: "max_running_by_type", Label: "Limits by type", Help: "One on each line, such as welcome=5.", Long: true},
}

func showSettings(r *page.Request) (any, error) {
	d := &queueView{}
	loadRequiredQueue(r, &d.Queue)
	return d, r.Wait()
}

// editedSettings returns the current settings, and the request with the user's changes.
func editedSettings(r *page.Request) (current, change *pb.ConfigureRequest, err error) {
	queue, err := pb.NewQueuesClient(r.Conn).GetQueue(r.Context(), &pb.QueueRequest{Queue: r.Text("queue")})
	if err != nil {
		return nil, nil, err
	}

	change = &pb.ConfigureRequest{Queue: queue.Queue}
	emptied, err := settings.Edit(r, queue.Settings, change)
	if len(change.MaxRunningByType) > 0 || slices.Contains(emptied, "max_running_by_type") {
		limits := map[string]uint32{}
		for name := range queue.Settings.MaxRunningByType {
			limits[name] = 0 // 0 removes the limit; a task type omitted from the request would keep it
		}
		maps.Copy(limits, change.MaxRunningByType)
		change.MaxRunningByType = limits
	}

	return queue.Settings, change, err
}

func planConfigure(r *page.Request) (page.Plan, error) {
	current, change, err := editedSettings(r)
	if err != nil {
		return page.Plan{}, err
	}

	after := proto.CloneOf(current)
	proto.Merge(after, change)

	plan := page.Plan{
		Title: "Change the settings of " + change.Queue, Before: settings.Text(settings.Values(current)), After: settings.Text(settings.Values(after)),
		Command: form.Command("queue configure", settings.Flags(change), change.Queue), Button: "Save",
	}

	// A shorter retention deletes tasks, so the user must type the queue's name to confirm. A DeadRetention of 0 means forever.
	oldDeadRetention := current.GetDeadRetention()
	newDeadRetention := after.GetDeadRetention()
	if after.GetRetention() < current.GetRetention() || (newDeadRetention > 0 && (oldDeadRetention == 0 || newDeadRetention < oldDeadRetention)) {
		plan.Steps = []string{"Finished tasks are deleted sooner. This cannot be undone."}
		plan.Name = change.Queue
	}
	return plan, nil
}

func configure(r *page.Request) (page.Done, error) {
	_, change, err := editedSettings(r)
	if err != nil {
		return page.Done{}, err
	}
	_, err = pb.NewQueuesClient(r.Conn).Configure(r.Context(), change)
	return page.Done{Message: "Saved the settings", Command: form.Command("queue configure", settings.Flags(change), change.Queue)}, err
}

func planRemoveQueue(r *page.Request) (page.Plan, error) {
	name := r.Text("queue")
	return page.Plan{
		Title: "Remove the queue " + name, Command: form.Command("queue remove", nil, name), Button: "Remove", Name: name,
		Steps: []string{"Its settings and statistics are deleted. It must have no tasks.", "The next task creates it again, with the default settings."},
	}, nil
}

func removeQueue(r *page.Request) (page.Done, error) {
	_, err := pb.NewQueuesClient(r.Conn).DeleteQueue(r.Context(), &pb.DeleteQueueRequest{Queue: r.Text("queue")})
	return page.Done{Message: "Removed " + r.Text("queue"), To: "queues"}, err
}
