package console_test

import (
	"fmt"
	"net/url"
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/activity"
)

func TestActivityChartsAndPersonErasure(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		c.get("activity").status(200).has("no projects yet")
		api := pb.NewActivityClient(c.conn)
		key := must(api.PutProject(t.Context(), &pb.ActivityProject{Project: "shop"})).WriteKey
		c.get("activity-live?project=shop").has("No event has arrived")
		must(api.Import(t.Context(), &pb.ActivityImportRequest{Project: "shop", Lines: []string{
			`{"type":"page","userId":"ann","properties":{"path":"/pricing"}}`, `{"type":"page","userId":"bob","properties":{"path":"/pricing"}}`,
			fmt.Sprintf(`{"type":"track","event":%q,"userId":"ann"}`, imageTag), "{}",
		}}))

		c.get("activity").has("activity-trend?project=shop")
		c.get("activity-trend?project=shop&group=event").has("Events by hour", "Sessions by hour", "Events by event").lacks(imageTag)
		c.get("activity-trend?project=shop&group=plan").status(200).has("properties.NAME")
		c.get("activity-funnel?project=shop&steps="+url.QueryEscape("/pricing\n"+imageTag)).has("1. /pricing", "1 (50").lacks(imageTag)
		c.get("activity-live?project=shop").has("/pricing", "id=ann").lacks(imageTag)
		c.get("activity-project?project=shop").has(key, "its type is not track")
		c.get("activity-traffic").status(200).has("Events per second")
		c.get("search?q=shop").has("activity-trend?project=shop")
		c.as("read:activity:other").get("activity-trend?project=shop").status(403)
		c.as("read:activity").get("activity-person?project=shop&id=ann").status(200).has("/pricing").lacks("activity-erase")
		c.get("activity-person?project=shop&id=ann").submit("activity-erase").submit("activity-erase", "_name", "ann").has("Erased ann", "has no events")
	})
}
