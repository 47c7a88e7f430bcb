package flags

import (
	"context"
	"fmt"
	"slices"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/types/flags/flagdfile"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/yamljson"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
)

func (s *scope) importFile() *cobra.Command {
	var o flagdfile.Options
	req := &pb.ApplyRequest{}
	cmd := s.writeCommand("import FILE", "Import a flagd file: like apply, but what flagd ignores is only a warning",
		`  holdfast flag import flags.json --project shop --env production
  holdfast flag import flags.json --project payments --flag-set payments
  holdfast flag import flags.json --skip-invalid --dry-run`,
		req, func(ctx context.Context, c invocation) (string, error) { return s.readFlagd(ctx, c, o) })

	cmd.Flags().StringVar(&o.FlagSet, "flag-set", "", "only the flags with this flagSetId in their own or the file's metadata")
	cmd.Flags().BoolVar(&o.SkipInvalid, "skip-invalid", false, "name the invalid flags, and import the others")

	cmd.PreRunE = func(*cobra.Command, []string) error {
		if req.Prune && o.SkipInvalid {
			return cli.UsageErrorf("--prune would delete the flags that --skip-invalid skips; use only one of them")
		}
		return nil
	}
	return cmd
}

// readFlagd is the documentReader of the import command. It reads the file, removes the parts that flagd ignores, and prints a warning
// for each removed part.
func (s *scope) readFlagd(ctx context.Context, c invocation, o flagdfile.Options) (string, error) {
	path := c.args[0]
	text, err := readFileWith(path, yamljson.StreamToJSON)
	if err == nil && o.SkipInvalid {
		o.Existing, err = s.fetchSet(ctx, c.flags)
	}
	if err != nil {
		return "", err
	}

	var documents [][]byte
	var sets []string
	for _, document := range flagdfile.Documents([]byte(text)) {
		f := flagdfile.Adapt(document, o)
		for _, w := range f.Warnings {
			fmt.Fprintf(s.Stderr, "%s:%d: warning: %s\n", path, w.Line, w.Message)
		}
		documents, sets = append(documents, f.Text), append(sets, f.FlagSets...)
	}

	switch {
	case len(documents) == 0:
		return "", cli.UsageErrorf("%s: found neither flags nor a FeatureFlag resource with a flagSpec", path)
	case o.FlagSet != "" && len(sets) == 0:
		return "", cli.UsageErrorf("%s: found no flag with the flagSetId %q", path, o.FlagSet)
	}

	target := s.project + "/" + s.env
	for _, set := range slices.Compact(slices.Sorted(slices.Values(sets))) {
		if set != target && set+"/default" != target {
			fmt.Fprintf(s.Stderr, "%s: warning: providers that select flagSetId=%s will not find flags in %s; see --project and --flag-set\n", path, set, target)
		}
	}
	return s.merge(path, documents)
}

// merge combines several documents into one. As in flagd, a later definition replaces an earlier one.
func (s *scope) merge(path string, documents [][]byte) (string, error) {
	if len(documents) == 1 {
		return string(documents[0]), nil
	}

	var all *eval.Set
	for _, document := range documents {
		items, err := eval.ParseDocument(document)
		if err != nil {
			return "", fileError(path, err)
		}

		for _, item := range items {
			if earlier := all.Get(item.Name); earlier != nil && earlier.JSON != item.JSON {
				fmt.Fprintf(s.Stderr, "%s: warning: %s has several definitions; the last one is used\n", path, item.Name)
			}
		}
		all = all.With(0, items, nil)
	}

	return string(all.Document()), nil
}
