// Package metrics has helpers for time series query results that the server, the SDK, the CLI and the console share.
package metrics

import (
	"maps"
	"regexp"
	"slices"
	"strings"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
)

// MaxQueryTime is how long a client lets a node queue and run a query.
const MaxQueryTime = 90 * time.Second

// Step returns the step of a range query: requested, or if that is 0, a whole number of seconds that gives about 250 points.
func Step(start, end time.Time, requested time.Duration) time.Duration {
	const defaultSteps = 250
	if requested != 0 {
		return requested
	}
	return max(end.Sub(start)/defaultSteps, time.Second).Truncate(time.Second)
}

// plainMetric and plainLabel match the metric names and label names that need no quotes.
var plainMetric, plainLabel = regexp.MustCompile(`^[a-zA-Z_:][\w:]*$`), regexp.MustCompile(`^[a-zA-Z_]\w*$`)

var escaper = strings.NewReplacer(`\`, `\\`, `"`, `\"`, "\n", `\n`)

func quote(text string) string { return `"` + escaper.Replace(text) + `"` }

// Name formats the labels of a series in PromQL and OpenMetrics notation, such as up{job="api"}.
func Name(labels map[string]string) string {
	const nameLabel = "__name__"
	metric := labels[nameLabel]
	var parts []string
	if metric != "" && !plainMetric.MatchString(metric) {
		metric, parts = "", append(parts, quote(metric))
	}

	for _, name := range slices.Sorted(maps.Keys(labels)) {
		switch value := quote(labels[name]); {
		case name == nameLabel:
		case plainLabel.MatchString(name):
			parts = append(parts, name+"="+value)
		default:
			parts = append(parts, quote(name)+"="+value)
		}
	}

	if len(parts) == 0 && metric != "" {
		return metric
	}
	return metric + "{" + strings.Join(parts, ",") + "}"
}

// Notes returns the warnings to show with a query result.
func Notes(result *pb.MetricAnswer) []string {
	if slices.ContainsFunc(result.GetSeries(), func(s *pb.MetricSeries) bool { return s.Histograms > 0 }) {
		return append(slices.Clip(result.Notes), "native histograms are left out: functions such as histogram_quantile turn them into values")
	}
	return result.GetNotes()
}
