package queues

import (
	"slices"

	pb "github.com/holdfastdb/holdfast/api/pb/queues"
)

type stateCount struct {
	Name  string
	Tasks uint32
}

func statesOf(c *pb.Counts) []stateCount {
	return []stateCount{
		{"waiting", c.Waiting}, {"scheduled", c.Scheduled}, {"ready", c.Ready}, {"running", c.Running}, {"retrying", c.Retrying},
		{"dead", c.Dead}, {"failed", c.Failed}, {"completed", c.Completed}, {"cancelled", c.Cancelled}, {"expired", c.Expired},
		{"skipped", c.Skipped},
	}
}

// stateClass returns the CSS class of the badge for a task state.
func stateClass(state string) string {
	switch state {
	case "completed":
		return "ok"
	case "running":
		return "info"
	case "retrying", "expired":
		return "warn"
	case "dead", "failed":
		return "bad"
	}
	return ""
}

// canApply reports whether an action applies to tasks in the given state. An empty state means any state.
func canApply(action, state string) bool {
	switch action {
	case "retry":
		return !slices.Contains([]string{"waiting", "ready", "running", "completed"}, state)
	case "cancel":
		return slices.Contains([]string{"", "waiting", "scheduled", "ready", "running", "retrying"}, state)
	}
	return state != "running"
}
