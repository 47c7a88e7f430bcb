package flags

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"unicode/utf8"

	"github.com/spf13/cobra"

	pb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/client"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli"
	"github.com/holdfastdb/holdfast/cmd/holdfast/cli/yamljson"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
)

const (
	dryRunHelp = "only print what would change"
	pruneHelp  = "also delete the flags and segments that the file does not have"
	fileHelp   = `.

The file has flagd's format, in JSON or YAML; - is standard input. A file of up to 4 MB is written in one revision, a
larger one in parts.

Exit codes: 0 done; 1 rejected, or diff found differences; 2 invalid file or usage; 3 the cluster did not respond.`
)

// documentReader reads the file given as a command's argument, and returns it as a JSON flag document.
type documentReader func(context.Context, invocation) (string, error)

// readUnmodified is the documentReader of the apply and diff commands. Unlike readFlagd, it removes nothing from the file.
func readUnmodified(_ context.Context, c invocation) (string, error) { return readFile(c.args[0]) }

func (s *scope) apply() *cobra.Command {
	return s.writeCommand("apply FILE", "Create and replace the flags and segments of a file",
		"  holdfast flag apply flags.yaml --project shop --prune --dry-run\n  holdfast flag apply flags.yaml --project shop --prune --reason release-42",
		&pb.ApplyRequest{}, readUnmodified)
}

// writeCommand returns a command that loads a document with read and applies it. The commands apply and import share it.
func (s *scope) writeCommand(use, short, example string, req *pb.ApplyRequest, read documentReader) *cobra.Command {
	cmd := s.command(use, short, example, func(ctx context.Context, c invocation) error {
		_, err := s.applyFile(ctx, c, req, read)
		return err
	})
	cmd.Long = short + fileHelp
	return bindOptions(cmd, req, cli.Help{"reason": reasonHelp, "revision": "write only if the set has this revision", "prune": pruneHelp, "dry_run": dryRunHelp})
}

func (s *scope) diff() *cobra.Command {
	req := &pb.ApplyRequest{DryRun: true}
	cmd := s.command("diff FILE", "Show what apply would change", "  holdfast flag diff flags.yaml --project shop --prune", func(ctx context.Context, c invocation) error {
		changes, err := s.applyFile(ctx, c, req, readUnmodified)
		if err == nil && changes > 0 {
			return cli.ErrDenied // exit code 1, as with diff(1)
		}
		return err
	})

	cmd.Long = cmd.Short + fileHelp
	return bindOptions(cmd, req, cli.Help{"prune": "also show the flags and segments that the file does not have"})
}

// applyFile applies the file given as the command's argument, prints the changes, and returns how many there are.
func (s *scope) applyFile(ctx context.Context, c invocation, req *pb.ApplyRequest, read documentReader) (changes uint32, err error) {
	if req.Document, err = read(ctx, c); err != nil {
		return 0, err
	}

	var resp *pb.WriteResponse
	if len(req.Document) <= maxDocumentBytes {
		resp, err = c.flags.Apply(ctx, scoped(s, req))
	} else {
		resp, err = s.applyInParts(ctx, c.flags, scoped(s, req))
	}

	if err != nil {
		return 0, withFilePosition(c.args[0], err)
	}
	return resp.Total, s.printChanges(resp, req.DryRun)
}

func (s *scope) export() *cobra.Command {
	req := &pb.ExportRequest{}
	return bindOptions(s.command("export [FILE]", "Write the flags and segments to a file or standard output, as JSON or YAML",
		"  holdfast flag export flags.yaml --project shop\n  holdfast flag export --project shop --flagd",
		func(ctx context.Context, c invocation) error {
			resp, err := c.flags.Export(ctx, scoped(s, req))
			if err != nil {
				return err
			}
			if resp.Revision == 0 { // the flag set does not exist; applying an empty export with --prune would delete everything
				return &cli.ExitError{Code: cli.ExitRejected, Err: fmt.Errorf("there is no flag set %s/%s: see holdfast flag sets", s.project, s.env)}
			}

			for _, flag := range resp.LeftOut {
				fmt.Fprintln(s.Stderr, "left out:", flag)
			}

			path := append(c.args, "-")[0] // standard output by default
			var text []byte

			if s.Format == "yaml" || isYAML(path) {
				text, err = yamljson.ToYAML([]byte(resp.Document))
			} else {
				text, err = indentJSON(resp.Document)
			}

			if err != nil {
				return err
			}
			if path != "-" {
				return os.WriteFile(path, text, 0o666)
			}

			_, err = s.Stdout.Write(text)
			return err
		}), req, cli.Help{"flagd": "inline kills, prerequisites, rollouts and segments, so that flagd can read the file"})
}

func isYAML(path string) bool {
	ext := strings.ToLower(filepath.Ext(path))
	return ext == ".yaml" || ext == ".yml"
}

// readFile returns a JSON or YAML file as JSON, preserving line numbers.
func readFile(path string) (string, error) { return readFileWith(path, yamljson.ToJSON) }

// readFileWith reads a file, or standard input if path is "-", and returns it as JSON. It converts YAML with toJSON.
func readFileWith(path string, toJSON func([]byte) ([]byte, error)) (string, error) {
	text, err := cli.ReadFile(path)
	if err != nil {
		return "", cli.UsageErrorf("%w", err)
	}
	if text = bytes.TrimPrefix(text, []byte("\uFEFF")); !utf8.Valid(text) {
		return "", cli.UsageErrorf("%s is not in UTF-8", path)
	}

	// Without a known extension, anything that does not start like a JSON object is treated as YAML.
	if isYAML(path) || (filepath.Ext(path) != ".json" && !bytes.HasPrefix(bytes.TrimSpace(text), []byte("{"))) {
		if text, err = toJSON(text); err != nil {
			return "", fileError(path, err)
		}
	}
	return string(text), nil
}

// positionPattern matches "line N: " or "line N, column M: " in errors from the server, package eval and the YAML parser.
var positionPattern = regexp.MustCompile(`\bline (\d+)(, column \d+)?: `)

// withFilePosition prefixes a validation error with FILE:LINE, and returns other errors unchanged.
func withFilePosition(path string, err error) error {
	if _, local := errors.AsType[*eval.Error](err); local || (errors.Is(err, client.ErrInvalid) && positionPattern.MatchString(err.Error())) {
		return fileError(path, err)
	}
	return err
}

// fileError returns a usage error that starts with FILE:LINE, or with FILE if the line is not known.
func fileError(path string, err error) error {
	message := strings.TrimPrefix(err.Error(), client.ErrInvalid.Error()+": ")
	if m := positionPattern.FindStringSubmatch(message); m != nil {
		path, message = path+":"+m[1], strings.Replace(message, m[0], "", 1)
	}
	return cli.UsageErrorf("%s: %s", path, message)
}
