// Package metrics has helpers for time series query results that the server, the CLI and the console share.
package metrics

import (
	"maps"
	"regexp"
	"slices"
	"strings"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
)

// Step returns the distance between the points of a range. If given is 0, there are about 250.
func Step(start, end time.Time, given time.Duration) time.Duration {
	const usualSteps = 250
	if given != 0 {
		return given
	}
	return max(end.Sub(start)/usualSteps, time.Second).Truncate(time.Second)
}

// The names that need no quotes.
var plainMetric, plainLabel = regexp.MustCompile(`^[a-zA-Z_:][\w:]*$`), regexp.MustCompile(`^[a-zA-Z_]\w*$`)

var escaper = strings.NewReplacer(`\`, `\\`, `"`, `\"`, "\n", `\n`)

func quote(text string) string { return `"` + escaper.Replace(text) + `"` }

// Name returns the labels of a series as PromQL and OpenMetrics write them.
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
