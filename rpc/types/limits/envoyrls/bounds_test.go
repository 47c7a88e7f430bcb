package envoyrls

import (
	"fmt"
	"strings"
	"testing"
)

// lines returns n lines, each formatted with its index.
func lines(format string, n int) string {
	var b strings.Builder
	for i := range n {
		fmt.Fprintf(&b, format+"\n", i)
	}
	return b.String()
}

func TestParseRejectsOversizedInput(t *testing.T) {
	const head = "domain: edge\ndescriptors:\n"
	long := strings.Repeat("x", maxScalar)

	billionLaughs := "- {key: a, metadata: {l0: &l0 [a, a],\n"
	for i := range 30 {
		billionLaughs += fmt.Sprintf("  l%d: &l%d [*l%d, *l%d],\n", i+1, i+1, i, i)
	}

	for name, tt := range map[string]struct{ text, want string }{
		"a long value":          {head + "- {key: k, value: x" + long + "}", "a text has 4097 bytes"},
		"many aliases of it":    {head + "- {key: k, value: &v " + long + "}\n" + lines("- {key: k%d, value: *v}", 4000), "aliases expanded"},
		"aliases of aliases":    {head + billionLaughs + "  }}", "aliases expanded"},
		"an alias in itself":    {head + "- &d {key: k, descriptors: [*d]}", "levels deep"},
		"many keys":             {head + "- key: k\n  metadata:\n" + lines("    k%d: 1", 22000), "22000 keys"},
		"many tiny values":      {head + "- {key: k, metadata: {a: [" + strings.Repeat("a,", 400_000) + "]}}", "commas"},
		"a long path for many":  {head + "- key: " + long + "\n  descriptors:\n" + lines("  - key: k%d", 5000), "16 MiB"},
		"the same key twice":    {head + "- {key: k, key: k}", "already defined"},
		"a mistake in each one": {head + lines("- {kee: k%d}", 10_000), "kee"},
	} {
		_, err := Parse(tt.text)
		if err == nil || !strings.Contains(err.Error(), tt.want) || len(err.Error()) > 2000 {
			t.Errorf("%s: got the error %.300v, want a short one with %q", name, err, tt.want)
		}
	}
}

func TestParseAcceptsLargeFileWithAliases(t *testing.T) {
	const n = 10_000
	d := parse(t, "domain: edge\ndescriptors:\n- {key: k, rate_limit: &usual {unit: hour, requests_per_unit: 5}}\n"+
		lines("- key: customer\n  value: c%d\n  rate_limit: *usual", n))
	if d.Rules != n+1 {
		t.Errorf("got %d rules, want %d", d.Rules, n+1)
	}
}
