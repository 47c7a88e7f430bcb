package console_test

import (
	"context"
	"fmt"
	"html"
	"regexp"
	"strings"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/protobuf/proto"

	approvalspb "github.com/holdfastdb/holdfast/api/pb/admin/approvals"
	flagspb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/cluster-tests/sim/network"
	"github.com/holdfastdb/holdfast/console/ui/page"
	"github.com/holdfastdb/holdfast/node/process"
)

const (
	flagSet   = "?project=shop&env=prod"
	flagQuery = flagSet + "&key=checkout"
	flagRules = `,"targeting":{"if":[{"==":[{"var":"org"},9007199254740993]},"off",{"ends_with":[{"var":"email"},"@example.com"]},"on"]}`
)

// booleanFlag returns the definition of an on/off flag. extraFields is appended to its JSON object, and must be empty or start
// with a comma.
func booleanFlag(extraFields string) string {
	return `{"state":"ENABLED","variants":{"on":true,"off":false},"defaultVariant":"off"` + extraFields + "}"
}

func (c *site) putFlag(env, key, definition string) {
	must(flagspb.NewFlagsClient(c.conn).Put(c.t.Context(), &flagspb.PutRequest{Project: "shop", Env: env, Key: key, Definition: definition}))
}

// watchFlags simulates a stalled SDK: it opens a watch with a fixed flow-control window and reads only the first update.
func (c *site) watchFlags(ctx context.Context) {
	conn := must(grpc.NewClient("passthrough:///"+c.nodes[0].GRPCAddr(), grpc.WithContextDialer(c.net.Host("127.0.0.101").Dial),
		grpc.WithTransportCredentials(insecure.NewCredentials()), grpc.WithStaticStreamWindowSize(64<<10)))
	c.t.Cleanup(func() { _ = conn.Close() })
	ctx = metadata.AppendToOutgoingContext(ctx, "x-api-key", c.adminKey)
	must(must(flagspb.NewFlagsClient(conn).Watch(ctx, &flagspb.WatchRequest{Project: "shop", Env: "prod"})).Recv())
}

// changeFlag submits the form for action on the flag's page, and then submits the confirmation page.
func (c *site) changeFlag(action string, pairs ...string) *reply {
	c.t.Helper()
	return c.get("flag"+flagQuery).submit(action, pairs...).status(200).submit(action)
}

func TestFlagPageExplainsEvaluation(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		c.putFlag("prod", "cart", booleanFlag(`,"targeting":{"if":[{"var":"old"},"off","on"]}`))
		c.putFlag("prod", "checkout", booleanFlag(flagRules+`,"prerequisites":[{"flag":"cart","variant":"on"}],
			"rollout":{"variant":"on","steps":[{"at":"2040-01-01T00:00:00Z","percent":100}]}`))
		c.putFlag("staging", "checkout", booleanFlag(""))
		c.putFlag("test", "other", booleanFlag(""))
		test := func(pairs ...any) *reply {
			return c.get(page.URL("flag", append(pairs, "project", "shop", "env", "prod", "key", "checkout")...)).status(200)
		}
		test("context", `{"email":"a@example.com"}`).has("because rule 2 applies", "differs", "the flag does not exist").golden("flag", `127\.0\.0\.100:\d+`)
		test("context", `{"org":9007199254740993}`).has("because rule 1 applies")
		test("context", `{"org":9007199254740992}`).has("because no rule applies")
		test("context", `{"old":true}`).has("because prerequisite 1 is not met")
		test("user", "ann").has("ann gets the variant <b>off</b>", "because the rollout decides", "is at 0%")
		test("user", "ann", "at", "2040-01-02T00:00").has("ann gets the variant <b>on</b>")
		test("context", "{").has("Attributes: line 1")
		c.get("flag-test-all"+flagSet+"&user=ann").has("rule 2 applies", "the rollout decides")
		c.get("flag-test-all" + flagSet).has("Enter a user")
		c.get("flag"+flagSet+"&key=other&user=ann").has("has no such flag", "differs")
		c.get("search?q=checkout").has("Flag in shop/prod", "Flag in shop/staging").lacks("shop/test")
		c.get("flags?q=OTHER").has("shop/test").lacks("shop/prod")

		killed := test("user", "ann").submit("flag-kill", "reason", "outage").has("because the flag is killed")
		c.get("flag-set" + flagSet + "&state=killed").has("checkout").lacks("key=cart")
		killed.submit("flag-lift").submit("flag-lift").has("because the rollout decides")
		c.changeFlag("flag-state", "state", "DISABLED")
		test("user", "ann").has("because the flag is disabled")
	})
}

func TestFlagRulesRenderAsSentences(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		for rule, want := range map[string]string{
			`{"fractional":[["on"],["off",3]]}`:                                          "on to 25%, off to 75%, split by targetingKey",
			`{"fractional":[{"var":"org"},["on",1],["off",99999]]}`:                      "on to 0.001%, off to 99.999%, split by org",
			`{"if":[{"and":[{"var":"a"},{"or":[{"!":{"var":"b"}},{"var":"c"}]}]},"on"]}`: "If a counts as true and (not (b counts as true) or c counts as true)",
			`{"if":[{"in":["x",{"var":"tags"}]},{"if":[{"var":"a"},"on","off"]}]}`:       `If tags contains "x", serve <b>(on if a counts as true, else off)`,
			`{"if":[{"sem_ver":[{"var":"app"},">=","1.9"]},"on"]}`:                       `If version app >= "1.9"`,
			`{"if":[{"<":[1,{"var":"a"},3]},"on"]}`:                                      `If {"<":[1,{"var":"a"},3]}`,
		} {
			c.putFlag("prod", "checkout", booleanFlag(`,"targeting":`+rule))
			c.get("flag" + flagQuery).has(want)
		}
	})
}

func TestFlagsAreEditedAndReverted(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		c.get("flags").has("There are no flags").submit("flag-create", "project", "shop", "env", "prod", "key", "checkout").has("Saved checkout as revision 1")
		c.get("flag-set"+flagSet).submit("flag-create", "key", "checkout").status(409).has("exists already")
		editor := c.get("flag-edit" + flagQuery)
		editor.submit("flag-save", "definition", booleanFlag(",\n\n\"offVariant\":\"of\"")).status(400).has(`Line 3 is: "offVariant":"of"`, `"of"}</textarea>`)
		editor.submit("flag-save", "definition", booleanFlag(",\n\"targeting\":{\"$ref\":\"x\"}")).submit("flag-save").status(400).has("does not exist. Line 2 is")
		plan := editor.submit("flag-save", "definition", booleanFlag(flagRules), "reason", "launch").has(`<ins>+   "targeting"`)
		for range 2 {
			plan.submit("flag-save").has("Saved checkout as revision 2")
		}
		late := booleanFlag(`,"description":"late"`)
		for range 2 { // the form keeps sending the stale revision until the user accepts the newer one
			editor = editor.submit("flag-save", "definition", late).submit("flag-save").status(409).has("Replace revision 2", `"late"}</textarea>`)
		}
		editor.submit("flag-save", "definition", late, "revision", "2").has("--revision 2", `<del>-   "targeting"`)
		c.post("flag-rule-add"+flagQuery, "_back", "flag"+flagQuery, "revision", "1").status(400).
			submit("flag-rule-add", "op", "in", "value", "ann", "variant", "on").submit("flag-rule-add").status(409)

		both := page.URL("flag", "project", "shop", "env", "prod", "key", "checkout", "user", "bob", "context", `{"org":9007199254740993,"email":"@example.com"}`)
		c.get(both).has("gets the variant <b>off</b>").submit("flag-rule-move", "to", "3").status(400)
		c.changeFlag("flag-rule-move", "to", "2").has("If org is 9007199254740993")
		c.get(both).has("gets the variant <b>on</b>", "because rule 1")
		c.changeFlag("flag-rule-add", "op", "in", "value", "ann, bob", "variant", "off").has(`If targetingKey is one of "ann", "bob"`)
		c.get(both).has("gets the variant <b>off</b>")
		c.post("flag-rule-remove"+flagQuery, "revision", "4", "rule", "2").submit("flag-rule-remove").has("If org is", "If targetingKey").lacks("If email")
		c.get("flag-history"+flagQuery).has("launch").submit("flag-revert").has("to revision 4", "<ins>").submit("flag-revert").has("If email")
		deleted := c.get("flag"+flagQuery).submit("flag-delete").submit("flag-delete", "_name", "checkout").has("has no flags yet")
		deleted.submit("flag-revert").submit("flag-revert").has("If email")

		c.get("flag-set" + flagSet + "&kind=segment").has("no segments yet")
		c.get("flag-edit"+flagSet+"&kind=segment").submit("flag-save", "key", "beta", "definition", `{"keys":["a","b"]}`).submit("flag-save").has("2 keys")
		c.get("flag-set" + flagSet + "&uses=beta").has("No flag matches")
		c.changeFlag("flag-rule-add", "op", "$ref", "value", "beta", "variant", "on").has("is in segment beta")
		c.get("flag-set" + flagSet + "&uses=beta").has("by 4 rules")
	})
}

func TestFlagsRespectRolesAndApprovals(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		c.putFlag("prod", "checkout", booleanFlag(""))
		c.putFlag("hidden-env", "checkout", booleanFlag(""))
		c.watchFlags(t.Context())
		reader := c.as("read:flags:shop/prod")
		writer := c.as("write:flags")
		reader.get("flag"+flagQuery+"&user=ann").status(200).lacks("hidden-env", "Kill now", "Missing from")
		reader.get("flags?q=checkout").has("shop/prod").lacks("hidden-env")
		reader.get("flag-copies?project=shop&env=hidden-env").status(403)
		reader.get("flag-copies" + flagSet).has("needs the role write").lacks("127.0.0.101")
		writer.get("flag-copies" + flagSet).has("127.0.0.101")
		reader.post("flag-kill" + flagQuery).status(403)
		reader.post("flag-default"+flagQuery, "revision", "1", "variant", "on", "_confirmed", "1").status(403)

		approvals := approvalspb.NewApprovalsClient(c.conn)
		must(approvals.Protect(t.Context(), &approvalspb.Protection{Kind: "flag", Pattern: "shop/prod/*"}))
		writer.changeFlag("flag-default", "variant", "on").has("Nothing has changed yet", "Show pending requests")
		reader.get("flag"+flagQuery).has("Waiting for approval", "approval?id=1", "serves off")
		reader.get("flag" + flagSet + "&key=other").has("may include this flag")
		must(approvals.Approve(t.Context(), &approvalspb.Decision{Id: 1}))
		reader.get("flag" + flagQuery).has("serves on").lacks("Waiting for approval")
	}, func(cfg *process.Config) { cfg.Auth = true })
}

func TestFlagsNameNodesAndSDKsThatAreBehind(t *testing.T) {
	runNodes(t, 3, func(t *testing.T, c *site) {
		c.putFlag("prod", "checkout", booleanFlag(""))
		ctx, disconnect := context.WithCancel(t.Context())
		c.watchFlags(ctx)
		time.Sleep(5 * time.Second)
		c.get("flag"+flagQuery).has("All nodes are current", "Connected SDKs: 1")
		for i := range 4 { // enough to fill the buffers of the stalled watch
			c.putFlag("prod", "large", booleanFlag(fmt.Sprintf(`,"description":"%d%s"`, i, strings.Repeat("x", 150<<10))))
			time.Sleep(time.Second)
		}
		c.get("flag" + flagQuery).has("An SDK on node n1 has revision")
		disconnect()
		time.Sleep(time.Second)
		c.get("flag"+flagQuery).has("1 left with old rules", "Connected SDKs: 0")

		c.nodes[1].Node.HandleGather("flags/copy", func([]byte) ([]byte, error) { return proto.Marshal(&flagspb.NodeCopy{Revision: 2}) })
		c.get("flag" + flagQuery).has("Node n2 serves revision 2, not 5")

		for _, other := range []string{"127.0.0.2", "127.0.0.3"} {
			c.net.Cut(network.Link{From: "127.0.0.1", To: other})
			c.net.Cut(network.Link{From: other, To: "127.0.0.1"})
		}
		defer c.net.HealAll()
		time.Sleep(15 * time.Second)
		c.get("flag-copies"+flagSet).status(200).has("Node n1 knows no leader", "Node n3 does not respond")
	})
}

func TestFlagPagesEscapeNames(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		const name = "-<img src=x onerror=alert(1)>/../% "
		c.putFlag("prod", name, strings.ReplaceAll(`{"state":"ENABLED","variants":{"N":"N"},"description":"N","owners":["N"],"targeting":{"if":[{"var":"targetingKey"},"N"]}}`, `"N"`, `"`+name+`"`))

		for _, path := range []string{"flag", "flag-edit", "flag-history", "flag-usage"} {
			c.get(page.URL(path, "project", "shop", "env", "prod", "key", name, "user", name)).status(200).has(name).lacks("<img", "no such flag")
		}

		for _, path := range []string{"flag-set", "flag-test-all", "search"} {
			c.get(path + flagSet + "&user=a&q=img").status(200).has(name).lacks("<img")
		}

		c.post("flag-kill"+flagSet, "key", name, "variant", name).has("-- '" + name + "'").lacks("<img")
	})
}

func TestFlagListsHavePages(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		flags := make([]string, 10_000)
		for i := range flags {
			flags[i] = fmt.Sprintf(`"f%04d":%s`, i, booleanFlag(""))
		}

		must(flagspb.NewFlagsClient(c.conn).Apply(t.Context(), &flagspb.ApplyRequest{Project: "shop", Env: "prod", Document: `{"flags":{` + strings.Join(flags, ",") + "}}"}))
		next := func(r *reply) *reply {
			return c.get(html.UnescapeString(regexp.MustCompile(`rel="next" href="([^"]*)"`).FindStringSubmatch(r.body)[1]))
		}

		next(c.get("flag-set"+flagSet).has("10,000 in total", ">f0049<").lacks(">f0050<")).has(">f0050<").lacks(">f0049<")
		next(c.get("flag-test-all" + flagSet + "&user=").has(">f0099<").lacks(">f0100<")).has(">f0100<").lacks(">f0099<")
		c.get("flag-stale" + flagSet).has("is stale")
	})
}

func TestFlagUsageAndExperiments(t *testing.T) {
	run(t, func(t *testing.T, c *site) {
		c.putFlag("prod", "checkout", booleanFlag(""))
		c.get("flag-experiments" + flagSet).has("no experiments yet")
		c.get("flag-usage"+flagQuery).has("No evaluation was reported").submit("flag-experiment-start", "control", "off", "metrics", "paid").status(200)
		must(flagspb.NewFlagUsageClient(c.conn).ReportUsage(t.Context(), &flagspb.UsageReport{Project: "shop", Env: "prod", Served: []*flagspb.Served{{Key: "checkout", Variant: "on", Count: 1234567}}}))

		experiments := flagspb.NewExperimentsClient(c.conn)
		for i, variant := range []string{"on", "on", "off"} {
			must(experiments.Expose(t.Context(), &flagspb.ExposeRequest{Project: "shop", Env: "prod", Key: "checkout", Unit: fmt.Sprint(i), Variant: variant}))
		}

		must(experiments.Convert(t.Context(), &flagspb.ConvertRequest{Project: "shop", Env: "prod", Key: "checkout", Unit: "0", Metric: "paid"}))
		stopped := c.get("flag-usage"+flagQuery).has("1,234,567", "+50.00", "too few units").submit("flag-experiment-stop")
		c.get("flag-experiments" + flagSet).has("stopped")
		stopped.submit("flag-experiment-start").has("Stop the experiment", "+50.00")
	})
}
