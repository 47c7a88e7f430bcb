package console_test

import (
	"fmt"
	"net/url"
	"testing"
	"time"

	pb "github.com/holdfastdb/holdfast/api/pb/metrics"
)

func TestMetricPagesShowQueryChartAndAlerts(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		c.get("metric-query").status(200).has("no metrics yet")
		c.get("metric-alerts").status(200).has("no rules yet")
		api := pb.NewMetricsClient(c.conn)
		must(api.Push(t.Context(), &pb.PushMetricsRequest{Database: "shop", Text: fmt.Sprintf("heat{room=%q} 41.5", imageTag)}))
		rules := "groups: [{name: g, interval: 1s, rules: [{alert: Hot, expr: heat > 40, annotations: {summary: It burns}}]}]"
		must(api.PutRules(t.Context(), &pb.MetricRuleFile{Database: "shop", Name: "file", Yaml: rules}))
		time.Sleep(5 * time.Second)

		c.get("metric-query").has("expr=heat")
		c.get("metric-query?expr="+url.QueryEscape("2 * heat")).has("The last 1h", ">83<").lacks(imageTag)
		c.get("search?q=hea").has("expr=heat")
		c.get("metric-query?expr=cold").has("No series has a value")
		c.get("metric-query?expr=" + url.QueryEscape("heat +")).status(200).has("parse error")
		c.get("metric-alerts").has("Hot", "firing", "It burns").lacks(imageTag)
		c.get("metric-traffic").status(200).has("Samples per second")
		c.as("read:metrics:other").get("metric-alerts").status(200).lacks("Hot")
		c.as("read:metrics:other").get("metric-alerts?database=shop").status(403)
	})
}
