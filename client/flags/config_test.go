package flags

import (
	"encoding/json"
	"errors"
	"reflect"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	flagspb "github.com/holdfastdb/holdfast/api/pb/flags"
	"github.com/holdfastdb/holdfast/internal/conn"
	"github.com/holdfastdb/holdfast/internal/protocol/flags/eval"
)

// canonical validates a definition, and returns it as the cluster would store it.
func canonical(t *testing.T, kind eval.Kind, definition string) string {
	t.Helper()
	item, err := eval.Parse(eval.Name{Kind: kind, Key: "k"}, []byte(definition))
	if err != nil {
		t.Fatal(err)
	}
	return item.JSON
}

// requireAllFields fails the test if a field of a struct is zero.
func requireAllFields(t *testing.T, value any) {
	t.Helper()
	v := reflect.ValueOf(value)
	for i := range v.NumField() {
		if v.Field(i).IsZero() {
			t.Errorf("%T.%s is not set", value, v.Type().Field(i).Name)
		}
	}
}

func storedItem(definition string) *flagspb.Item {
	at := timestamppb.New(time.Unix(1, 0))
	return &flagspb.Item{Key: "k", Definition: definition, Revision: 3, KilledVariant: "a", CreatedAt: at, UpdatedAt: at, UpdatedBy: "ann"}
}

func TestConfigSurvivesGetAndPut(t *testing.T) {
	for _, bucketBy := range []string{`"org"`, `{"cat": [{"var": "org"}, 9007199254740993]}`} {
		stored := canonical(t, eval.Flag, `{
			"state": "DISABLED", "variants": {"a": 9007199254740993, "b": 0.1}, "defaultVariant": "a", "offVariant": "b",
			"prerequisites": [{"flag": "base", "variant": "on"}],
			"targeting": {"if": [{"<": [{"var": "id"}, 18446744073709551615]}, "b"]},
			"rollout": {"variant": "b", "mode": "linear", "bucketBy": `+bucketBy+`, "steps": [
				{"at": "2030-01-01T00:00:00Z", "percent": 0}, {"at": "2030-01-02T09:00:00+02:00", "percent": 12.345}]},
			"metadata": {"ticket": 9007199254740993}, "description": "a & b", "owners": ["web"]}`)

		flag, err := flagOf(storedItem(stored), nil)
		if err != nil {
			t.Fatal(err)
		}
		requireAllFields(t, *flag)
		requireAllFields(t, flag.Config)
		requireAllFields(t, *flag.Rollout)

		sent, err := flag.encode()
		if err != nil {
			t.Fatal(err)
		}
		if got := canonical(t, eval.Flag, sent); got != stored {
			t.Errorf("got %s, want %s", got, stored)
		}
	}
}

func TestSegmentConfigSurvivesGetAndPut(t *testing.T) {
	for _, definition := range []string{
		`{"keys": ["acme"], "attribute": "org", "rule": {"==": [{"var": "plan"}, "beta"]}, "description": "d", "owners": ["web"]}`,
		`{"keys": []}`,
		`{"rule": false}`,
	} {
		stored := canonical(t, eval.Segment, definition)
		segment, err := segmentOf(storedItem(stored), nil)
		if err != nil {
			t.Fatal(err)
		}
		requireAllFields(t, *segment)

		sent, err := encodeDefinition(segment.SegmentConfig)
		if err != nil {
			t.Fatal(err)
		}
		if got := canonical(t, eval.Segment, sent); got != stored {
			t.Errorf("got %s, want %s", got, stored)
		}
	}
}

func TestBooleanIsEnabledWithTwoVariants(t *testing.T) {
	for value, variant := range map[bool]string{true: "on", false: "off"} {
		got, err := Boolean(value).encode()
		want := `{"state":"ENABLED","variants":{"off":false,"on":true},"defaultVariant":"` + variant + `"}`
		if got != want || err != nil {
			t.Errorf("got %s and %v, want %s", got, err, want)
		}
	}
}

func TestMalformedRuleIsInvalid(t *testing.T) {
	if _, err := (Config{Targeting: json.RawMessage(`{"if"`)}).encode(); !errors.Is(err, conn.ErrInvalid) {
		t.Errorf("got %v, want ErrInvalid", err)
	}
}
