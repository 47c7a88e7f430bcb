package flags

import (
	"strings"
	"testing"
)

func TestExperimentUsageAndWebhookCommands(t *testing.T) {
	for _, step := range [][2]string{
		{"create f", "f"},
		{"experiment start f --control off --metric paid", "paid"},
		{"experiment expose f ann on", "true"},
		{"experiment expose f bob off", "true"},
		{"experiment convert f ann paid", "true"},
		{"experiment stop f", "paid"},
		{"experiment results f", "+100.00 points"},
		{"experiment list -o json", `"paid"`},
		{"experiment delete f", "done"},
		{"usage f --days 7 -o json", `"variants"`},
		{"stale -o json", `"flags"`},
		{"webhook put audit http://127.0.0.1:1/in", "whsec_"},
		{"webhook list", "staging"},
		{"webhook delete audit", "done"},
	} {
		if got := shell.Must(t, strings.Fields("flag "+step[0]+" --project trial --env staging")...); !strings.Contains(got, step[1]) {
			t.Errorf("%s: got %s, want %s", step[0], got, step[1])
		}
	}
}
