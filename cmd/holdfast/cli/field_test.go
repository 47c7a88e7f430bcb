package cli

import (
	"strings"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/encoding/prototext"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protodesc"
	"google.golang.org/protobuf/reflect/protoreflect"
	"google.golang.org/protobuf/reflect/protoregistry"
	"google.golang.org/protobuf/types/descriptorpb"
	"google.golang.org/protobuf/types/dynamicpb"
	_ "google.golang.org/protobuf/types/known/timestamppb"
)

// allKindsProto has a field of each kind that a flag can set.
const allKindsProto = `
name: "kinds.proto" package: "kinds" syntax: "proto3" dependency: "google/protobuf/timestamp.proto"
enum_type { name: "State" value { name: "STATE_UNSPECIFIED" number: 0 } value { name: "STATE_OFF" number: 1 } }
message_type { name: "Request"
  field { name: "long_url" number: 1 type: TYPE_STRING label: LABEL_OPTIONAL }
  field { name: "count" number: 2 type: TYPE_UINT32 label: LABEL_OPTIONAL }
  field { name: "big" number: 3 type: TYPE_INT64 label: LABEL_OPTIONAL }
  field { name: "share" number: 4 type: TYPE_DOUBLE label: LABEL_OPTIONAL }
  field { name: "off" number: 5 type: TYPE_BOOL label: LABEL_OPTIONAL }
  field { name: "state" number: 6 type: TYPE_ENUM type_name: ".kinds.State" label: LABEL_OPTIONAL }
  field { name: "expires_at_ms" number: 7 type: TYPE_INT64 label: LABEL_OPTIONAL }
  field { name: "idle_timeout_ms" number: 8 type: TYPE_UINT32 label: LABEL_OPTIONAL }
  field { name: "starts_at" number: 9 type: TYPE_MESSAGE type_name: ".google.protobuf.Timestamp" label: LABEL_OPTIONAL }
  field { name: "tags" number: 10 type: TYPE_STRING label: LABEL_REPEATED }
  field { name: "labels" number: 11 type: TYPE_MESSAGE type_name: ".kinds.Request.LabelsEntry" label: LABEL_REPEATED }
  nested_type { name: "LabelsEntry" options { map_entry: true }
    field { name: "key" number: 1 type: TYPE_STRING label: LABEL_OPTIONAL }
    field { name: "value" number: 2 type: TYPE_STRING label: LABEL_OPTIONAL }
  }
}`

func newAllKindsMessage(t *testing.T) protoreflect.Message {
	t.Helper()
	var file descriptorpb.FileDescriptorProto
	if err := prototext.Unmarshal([]byte(allKindsProto), &file); err != nil {
		t.Fatal(err)
	}

	d, err := protodesc.NewFile(&file, protoregistry.GlobalFiles)
	if err != nil {
		t.Fatal(err)
	}
	return dynamicpb.NewMessage(d.Messages().ByName("Request"))
}

func TestFieldsAreSetFromText(t *testing.T) {
	for _, tt := range []struct{ name, flag, text, want string }{
		{"long_url", "long-url", "https://example.com/?a=b,c", `{"long_url": "https://example.com/?a=b,c"}`},
		{"long_url", "long-url", `"quoted"`, `{"long_url": "\"quoted\""}`},
		{"count", "count", "7", `{"count": 7}`},
		{"big", "big", "-9007199254740993", `{"big": "-9007199254740993"}`},
		{"share", "share", "0.5", `{"share": 0.5}`},
		{"off", "off", "true", `{"off": true}`},
		{"state", "state", "STATE_OFF", `{"state": "STATE_OFF"}`},
		{"expires_at_ms", "expires-in", "2026-01-31T00:00:00Z", `{"expires_at_ms": "1769817600000"}`},
		{"idle_timeout_ms", "idle-timeout", "1m30s", `{"idle_timeout_ms": 90000}`},
		{"starts_at", "starts-in", "2026-01-31T00:00:00Z", `{"starts_at": "2026-01-31T00:00:00Z"}`},
		{"tags", "tags", "a,b", `{"tags": ["a,b"]}`},
		{"labels", "labels", "os=linux=6", `{"labels": {"os": "linux=6"}}`},
	} {
		m := newAllKindsMessage(t)
		f := newField(m, tt.name)

		want := m.New().Interface()
		if err := protojson.Unmarshal([]byte(tt.want), want); err != nil {
			t.Fatal(err)
		}

		if err := f.Set(tt.text); err != nil || !proto.Equal(m.Interface(), want) || f.flagName() != tt.flag {
			t.Errorf("--%s %s gives %v, %v; want --%s and %v", f.flagName(), tt.text, m.Interface(), err, tt.flag, want)
		}
	}
}

func TestTimeFieldAcceptsDurationFromNow(t *testing.T) {
	m := newAllKindsMessage(t)
	f := newField(m, "expires_at_ms")
	if err := f.Set("24h"); err != nil {
		t.Fatal(err)
	}

	if left := time.Until(time.UnixMilli(m.Get(f.FieldDescriptor).Int())); left < 23*time.Hour || left > 24*time.Hour {
		t.Errorf("Set(24h) gives a time %v from now, want 24h", left)
	}
}

func TestRepeatedFlagReplacesValuesAndExtendsLists(t *testing.T) {
	m := newAllKindsMessage(t)
	for _, set := range [][2]string{{"count", "5"}, {"count", "0"}, {"tags", "a"}, {"tags", "b"}, {"labels", "x=1"}, {"labels", "y=2"}} {
		if err := newField(m, set[0]).Set(set[1]); err != nil {
			t.Fatal(err)
		}
	}

	want := m.New().Interface()
	if err := protojson.Unmarshal([]byte(`{"tags": ["a", "b"], "labels": {"x": "1", "y": "2"}}`), want); err != nil {
		t.Fatal(err)
	}
	if !proto.Equal(m.Interface(), want) {
		t.Errorf("got %v, want %v", m.Interface(), want)
	}
}

func TestErrorsForInvalidValuesExplainFormat(t *testing.T) {
	for _, tt := range []struct{ name, text, wantText string }{
		{"count", "many", "uint32"},
		{"count", "-1", "uint32"},
		{"big", "1.5", "int64"},
		{"off", "maybe", "invalid syntax"},
		{"state", "STATE_ON", "STATE_UNSPECIFIED|STATE_OFF"},
		{"expires_at_ms", "tomorrow", "24h"},
		{"expires_at_ms", "-1h", "24h"},
		{"starts_at", "0", "24h"},
		{"idle_timeout_ms", "5", "500ms"},
		{"idle_timeout_ms", "9999h", "duration"},
		{"labels", "os", "NAME=VALUE"},
	} {
		if err := newField(newAllKindsMessage(t), tt.name).Set(tt.text); err == nil || !strings.Contains(err.Error(), tt.wantText) {
			t.Errorf("%s %s: %v, want an error that contains %s", tt.name, tt.text, err, tt.wantText)
		}
	}
}

func TestFieldTextInTables(t *testing.T) {
	for _, tt := range []struct {
		name  string
		value any
		want  string
	}{
		{"long_url", "abc", "abc"},
		{"long_url", nil, ""},
		{"long_url", "2026-01-31T00:00:00.000Z", "2026-01-31T00:00:00.000Z"},
		{"long_url", "abc ", `"abc "`},
		{"expires_at_ms", "1769817600000", "2026-01-31T00:00:00Z"},
		{"expires_at_ms", "0", ""},
		{"starts_at", "2026-01-31T00:00:00.123456Z", "2026-01-31T00:00:00Z"},
		{"idle_timeout_ms", "90000", "1m30s"},
		{"off", true, "true"},
		{"tags", []any{"a", "b"}, `["a","b"]`},
	} {
		if got := fieldText(newField(newAllKindsMessage(t), tt.name), tt.value); got != tt.want {
			t.Errorf("%s %v is shown as %q, want %q", tt.name, tt.value, got, tt.want)
		}
	}
}

func TestTimesCanBeDaysAndDates(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for text, want := range map[string]time.Time{
			"7d": time.Now().Add(-168 * time.Hour), "2026-03-01": time.Date(2026, 3, 1, 0, 0, 0, 0, time.UTC),
			"d": {}, "0d": {}, "-1d": {}, "999999d": {}, "2026-02-30": {},
		} {
			if got, err := ParseTime(text, true); !got.Equal(want) || (err != nil) != want.IsZero() {
				t.Errorf("%s: got %v and error %v, want %v", text, got, err, want)
			}
		}
	})
}
