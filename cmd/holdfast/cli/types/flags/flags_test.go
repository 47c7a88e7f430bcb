package flags

import (
	"context"
	"crypto/rand"
	"fmt"
	"os"
	"strings"
	"testing"
	"time"
)

// project runs CLI commands in a flag project and a working directory that are private to one test.
type project struct {
	*testing.T
	name string
}

func newProject(t *testing.T) project {
	t.Chdir(t.TempDir())
	return project{t, strings.ToLower(rand.Text())}
}

// expect runs a "holdfast flag" command line, and checks its exit code and that its output contains text. Runs of white space
// in the output count as one space.
func (p project) expect(line string, code int, text string) {
	p.Helper()
	out, errs, got := shell.Run(p.T, strings.Fields("flag "+line+" --project "+p.name)...)
	if got != code || !strings.Contains(strings.Join(strings.Fields(out+errs), " "), text) {
		p.Errorf("%s: exit code %d, want %d and %q\n%.1000s%s", line, got, code, text, out, errs)
	}
}

func (p project) writeFile(name, text string) {
	if err := os.WriteFile(name, []byte(text), 0o600); err != nil {
		p.Fatal(err)
	}
}

func TestFlagLifecycleCommands(t *testing.T) {
	p := newProject(t)
	t.Setenv("HOLDFAST_ACTOR", "ann")
	ctx, cancel := context.WithTimeout(t.Context(), time.Minute)
	defer cancel()

	sdk := shell.ClientFor(t).Flags().Set(p.name, nil)
	for i, step := range []struct {
		line, prints string
		on           bool
	}{
		{"create f --owner web", "f enabled off 1", false}, {"on f", "f enabled on 2", true},
		{"kill f", "f killed off 3", false}, {"kill f --lift", "f enabled on 4", true},
		{"off f --reason why", "f enabled off 5", false}, {"disable f", "f disabled", true}, {"enable f", "f enabled", false},
		{"delete f", "delete flag f", true}, {"revert f", "f enabled off 9", false},
	} {
		p.expect(step.line, 0, step.prints)
		if err := sdk.WaitFor(ctx, uint32(i+1)); err != nil || sdk.Bool(ctx, "f", true, nil) != step.on {
			t.Fatalf("after %s, the SDK does not return %t: %v", step.line, step.on, err)
		}
	}

	p.expect("create f", 1, "exists")
	p.expect("on f --revision 1", 1, "revision 9")
	p.expect("history f", 0, `why /defaultVariant: "on" -> "off"`)
	p.expect("history f", 0, "kill ann")
	p.expect("promote f --to-env live", 0, "1 changed")
	p.expect("get f --env live", 0, `"defaultVariant": "off"`)
	p.expect("list --owner web", 0, "f enabled")
	p.expect("split flagd-0.15", 0, "live 1 0 2 flagd-0.15")
	p.expect("explain nothing", 1, "nothing")
	p.expect("kill f", 0, "killed")
	p.expect("on f", 1, "--lift")

	for _, line := range []string{"get f", "list", "history f", "explain f", "explain-all", "copies", "sets", "segment list"} {
		shell.CheckFormats(t, "flag "+line+" --project "+p.name)
	}
}

func TestFileImportDiffExportApply(t *testing.T) {
	p := newProject(t)
	p.writeFile("f.yaml", `# a comment
flags:
  f:
    state: ENABLED
    variants: {on: true, off: false}
    defaultVariant: off
    targeting:
      if:
        - $ref: testers
        - on
        - off
`)

	p.expect("import f.yaml", 2, "f.yaml:9: ")
	p.expect(`segment put testers {"keys":["ann"]}`, 0, "testers 1")
	p.expect("apply f.yaml --dry-run", 0, "create flag f")
	p.expect("diff f.yaml", 1, "create flag f")
	p.expect("import f.yaml", 0, "1 changed")
	p.expect(`explain f --context {"targetingKey":"ann"}`, 0, "on true TARGETING_MATCH")
	p.expect(`explain-all --context {"targetingKey":"ann"}`, 0, "f on true TARGETING_MATCH rule 1")
	p.expect("copies", 0, "n1 2 0 watching")
	p.expect("off f", 1, "kill")
	p.expect("segment delete testers", 1, `"f"`)

	for _, name := range []string{"out.json", "out.yml"} {
		p.expect("export "+name, 0, "")
		p.expect("create extra", 0, "extra")
		p.expect("diff "+name, 0, "0 to change")
		p.expect("apply --prune --revision 1 "+name, 1, "revision")
		p.expect("apply --prune "+name, 0, "delete flag extra 1 changed")
	}

	p.writeFile("bad.json", "{\n\n,}")
	p.expect("diff bad.json", 2, "bad.json:3: ")
	p.expect("put f bad.json", 2, "bad.json:3: ")
	p.expect("diff missing.json", 2, "missing.json")
}

func TestLargeFileIsValidatedThenWrittenInParts(t *testing.T) {
	p := newProject(t)
	var flags []string
	for i := range 6 { // each flag has the next as a prerequisite, which may be sent in a different request
		flags = append(flags, fmt.Sprintf(`"f%d":{"state":"ENABLED","variants":{"on":%q,"off":""},"defaultVariant":"on",
			"prerequisites":[{"flag":"f%d","variant":"on"}]}`, i, strings.Repeat("x", partBytes/3), i+1))
	}

	write := func(flags ...string) {
		p.writeFile("big.json", `{"metadata":{"a":1},"flags":{`+strings.Join(flags, ",")+"}"+strings.Repeat(" ", 4<<20)+"}")
	}

	write(flags...)
	p.expect("import big.json", 2, "big.json:7: ")
	p.expect("create f6", 0, "off 1")
	p.expect("diff big.json", 1, "7 to change")
	p.expect("import big.json --revision 0", 1, "revision 1")
	p.expect("import big.json --revision 1", 0, "7 changed; revision 4")
	p.expect("diff big.json", 0, "0 to change")
	write()
	p.expect("apply big.json --prune", 0, "7 changed")
}

func TestJSONOutputMatchesREST(t *testing.T) {
	p := newProject(t)
	p.expect("create f -o json", 0, `"variants": { "off": false, "on": true }`)
	p.expect("on f -o json", 0, `"default_variant": "on"`)
	p.expect("explain f -o json", 0, `"value": true`)
	p.expect("history f -o json", 0, `"after": "on"`)
}
