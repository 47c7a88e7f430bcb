package main

import (
	"fmt"
	"path"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
)

// withGroups adds the headings of holdfast --help.
func withGroups(root *cobra.Command) *cobra.Command {
	root.AddGroup(
		&cobra.Group{ID: "run", Title: "Run a node:"},
		&cobra.Group{ID: "types", Title: "Use the data types:"},
		&cobra.Group{ID: "operate", Title: "Operate a cluster:"},
		&cobra.Group{ID: "secure", Title: "Secure a cluster:"},
	)
	return root
}

// inGroup assigns commands to one of the help headings that withGroups defines, and sets up shell completion for their arguments.
func inGroup(id string, commands ...func(*cli.CLI) *cobra.Command) (grouped []func(*cli.CLI) *cobra.Command) {
	for _, newCommand := range commands {
		grouped = append(grouped, func(c *cli.CLI) *cobra.Command {
			cmd := newCommand(c)
			cmd.GroupID = id
			c.RegisterCompletion(cmd, completionSources())
			return cmd
		})
	}
	return grouped
}

// completionSources describes which list method supplies the shell completions for each kind of resource name.
func completionSources() []cli.NameCompletion {
	return []cli.NameCompletion{
		{Parent: "policy", Placeholder: "POLICY", Method: "holdfast.v1.Policies/ListPolicies", Field: "name", Flags: []string{"policy", "rate-policy"}},
		{Parent: "link", Placeholder: "CODE", Method: "holdfast.links.v1.Links/Search", Field: "short_code"},
		{Parent: "link domain", Placeholder: "NAME", Method: "holdfast.links.v1.Domains/ListDomains", Field: "name"},
		{Parent: "flag", Placeholder: "KEY", Method: "holdfast.flags.v1.Flags/List", Field: "key", Flags: []string{"flag"}},
		{Parent: "flag segment", Placeholder: "KEY", Method: "holdfast.flags.v1.Flags/ListSegments", Field: "key"},
		{Parent: "queue", Placeholder: "QUEUE", Method: "holdfast.queues.v1.Queues/ListQueues", Field: "queue", Flags: []string{"queue"}},
		{Parent: "queue schedule", Placeholder: "NAME", Method: "holdfast.queues.v1.Schedules/ListSchedules", Field: "name"},
		{Parent: "queue workflow", Placeholder: "ID", Method: "holdfast.queues.v1.Workflows/ListWorkflows", Field: "workflow_id"},
		{Parent: "counter", Placeholder: "KEY", Method: "holdfast.counters.v1.Counters/List", Field: "key"},
		{Parent: "kv", Placeholder: "KEY", Method: "holdfast.kv.v1.KV/List", Field: "key"},
		{Parent: "notify", Placeholder: "TEMPLATE", Method: "holdfast.notifications.v1.Notifications/ListTemplates", Field: "template_id"},
		{Parent: "notify provider", Placeholder: "NAME", Method: "holdfast.notifications.v1.Notifications/ListProviders", Field: "name"},
		{Parent: "file", Placeholder: "SPACE", Method: "holdfast.files.v1.Files/ListSpaces", Field: "space"},
		{Parent: "activity", Placeholder: "PROJECT", Method: "holdfast.activity.v1.Activity/ListProjects", Field: "project"},
		{Parent: "metric", Placeholder: "METRIC", Method: "holdfast.metrics.v1.Metrics/ListMetrics", Field: "name"},
		{Parent: "metric database", Placeholder: "NAME", Method: "holdfast.metrics.v1.Metrics/ListDatabases", Flags: []string{"database"}},
		{Parent: "metric rules", Placeholder: "NAME", Method: "holdfast.metrics.v1.Metrics/ListRules", Field: "name"},
		{Parent: "metric class", Placeholder: "NAME", Method: "holdfast.metrics.v1.Metrics/ListClasses", Field: "name"},
		{Parent: "metric receiver", Placeholder: "NAME", Method: "holdfast.metrics.v1.Metrics/ListReceivers", Field: "name"},
		{Parent: "suggest", Placeholder: "INDEX", Method: "holdfast.suggest.v1.Suggest/ListIndexes", Field: "index"},
		{Parent: "key", Placeholder: "NAME", Method: "holdfast.keys.v1.Keys/ListKeys", Field: "name"},
	}
}

// topic is a help heading for flags. patterns is a space-separated list of glob patterns for flag names.
type topic struct{ title, patterns string }

// topics returns the help headings for the flags of dev and start. A flag is listed under the first heading that matches, so the
// flags of a new data type fall under the last one.
func topics() []topic {
	return []topic{
		{"Node", "name data config demo nodes help"},
		{"Cluster", "bootstrap founder join* zone shards replicas hold-upgrade"},
		{"Addresses", "grpc http peer* gossip advertise host public* trusted-proxies address-*"},
		{"TLS", "tls-* acme-* insecure plaintext"},
		{"Credentials", "auth anonymous admin-key-file oidc-*"},
		{"Encryption", "encryption-* session-keys"},
		{"Backups", "backup-*"},
		{"Memory and Raft", "memory* heartbeat raft-log trailing-entries snapshot-rate checksum-interval"},
		{"Console and logs", "console* log-* pprof flight-recorder"},
		{"Short links", "redirect* link-* block-list click-retention"},
		{"Protocols of task queues", "sqs beanstalk*"},
		{"Key-value entries", "redis"},
		{"Other data types", "*"},
	}
}

func (t topic) has(flag string) bool {
	return slices.ContainsFunc(strings.Fields(t.patterns), func(pattern string) bool {
		matches, _ := path.Match(pattern, flag) // the patterns are valid
		return matches
	})
}

// groupFlags makes the help of a server command list its flags by topic. The help omits the client flags that all commands inherit.
func groupFlags(cmd *cobra.Command) {
	cmd.SetUsageFunc(func(cmd *cobra.Command) error {
		var text strings.Builder
		fmt.Fprintf(&text, "Usage:\n  %s\n\nExamples:\n%s\n", cmd.UseLine(), cmd.Example)

		listed := make(map[string]bool)
		for _, t := range topics() {
			set := pflag.NewFlagSet(t.title, pflag.ContinueOnError)
			cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
				if !listed[f.Name] && t.has(f.Name) {
					listed[f.Name] = true
					set.AddFlag(f)
				}
			})

			if set.HasFlags() {
				fmt.Fprintf(&text, "\n%s:\n%s", t.title, set.FlagUsages())
			}
		}

		_, err := fmt.Fprint(cmd.OutOrStderr(), text.String())
		return err
	})
}
