package console_test

import (
	"testing"

	pb "github.com/holdfastdb/holdfast/api/pb/links"
)

func TestUserShowExportErase(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		must(pb.NewLinksClient(c.conn).Create(t.Context(), &pb.CreateRequest{LongUrl: "https://example.com/diary", UserId: "ann"}))
		c.get("users").status(200).has("Enter the id of a user")
		c.get("users-export?id=ann&types=links,files").status(200).has("example.com/diary")
		c.as("read:links").get("users?id=ann").status(200).has("link: 1").lacks("users-erase")
		c.as("read:links").get("users?id=ann&types=sessions").status(403)

		plan := c.get("users?id=ann").has("link: 1").submit("users-erase").has("cannot be undone")
		plan.submit("users-erase", "_name", "ann").has("Erased ann in sessions, links").lacks("link: 1")
	})
}
