package metrics

import "testing"

func TestNameQuotesOnlyIfNecessary(t *testing.T) {
	for want, labels := range map[string]map[string]string{
		`{}`:                    nil,
		`a:b`:                   {"__name__": "a:b"},
		`a{x="1",y="\"\\\n"}`:   {"__name__": "a", "y": "\"\\\n", "x": "1"},
		`{"a.b","c:d"="ä"}`:     {"__name__": "a.b", "c:d": "ä"},
		`{instance="host:900"}`: {"instance": "host:900"},
	} {
		if got := Name(labels); got != want {
			t.Errorf("Name() = %s, want %s", got, want)
		}
	}
}
