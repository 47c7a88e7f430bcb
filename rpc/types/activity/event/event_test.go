package event

import (
	"encoding/hex"
	"reflect"
	"slices"
	"testing"
)

func sample() Event {
	return Event{"m", 1000, 900, 1100, Track, "A", "u", "d", "/", "DE", "mobile", "Safari", true, "{}"}
}

// Old logs and databases must stay readable, so the encoding must not change.
func TestEncodingOfPageIsStable(t *testing.T) {
	const want = "9811c801c80102026d0a747261636b024102750264022f0444450c6d6f62696c650c536166617269047b7d"
	e := sample()

	raw := e.Append(nil)
	if got := hex.EncodeToString(raw); got != want {
		t.Errorf("got %s, want %s", got, want)
	}

	codec, err := NewCodec()
	if err != nil {
		t.Fatal(err)
	}

	page := codec.EncodePage(e.Append(raw))
	if got, _, err := codec.DecodePage(nil, page); err != nil || !slices.Equal(got, []Event{e, e}) || page[0] != 1 {
		t.Errorf("got %+v and %v from a page of format %d, want the event twice from format 1", got, err, page[0])
	}
}

func TestColumnsMapToEventFields(t *testing.T) {
	e := sample()
	fields := reflect.ValueOf(&e).Elem()
	for i, name := range ColumnNames() {
		field := fields.Field(i).Addr().Interface()
		if isOwn := field == any(e.StringField(1<<i)) || field == any(e.TimeField(1<<i)) || 1<<i == Bot; !isOwn {
			t.Errorf("column %d, %s, does not map to Event field %d", i, name, i)
		}
	}
}

func FuzzDecode(f *testing.F) {
	e := sample()
	f.Add(e.Append(nil))

	f.Fuzz(func(t *testing.T, raw []byte) {
		events, err := decode(nil, raw)
		for _, e := range events {
			if again, _ := decode(nil, e.Append(nil)); err != nil || len(again) != 1 || again[0] != e {
				t.Errorf("%+v with the error %v is decoded again as %+v", e, err, again)
			}
		}
	})
}
