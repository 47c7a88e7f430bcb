package change

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
)

const (
	// maxDifferences is the maximum number of differences listed within one value. Beyond it, the whole value is shown as replaced.
	maxDifferences = 100
	// maxShownBytes is the maximum size in bytes of a displayed value or path. For a larger value, only its size is shown.
	maxShownBytes = 4 << 10
)

// absent represents a missing value, as distinct from null.
type absent struct{}

// Difference is a changed value at a JSON pointer. Before and After are JSON, or empty if there is no value.
type Difference struct{ Path, Before, After string }

// Diff returns the differences between two JSON documents, either of which may be empty.
func Diff(before, after string) []Difference {
	var d differences
	if before != after {
		d.compare(make([]byte, 0, min(len(before), 2*maxShownBytes)), decode(before), decode(after))
	}
	return d
}

// decode decodes a text that is valid JSON or empty.
func decode(text string) (value any) {
	d := json.NewDecoder(strings.NewReader(text))
	d.UseNumber()
	if d.Decode(&value) != nil {
		return absent{}
	}
	return value
}

func encode(value any) string {
	if _, isAbsent := value.(absent); isAbsent {
		return ""
	}

	var b strings.Builder
	e := json.NewEncoder(&b)
	e.SetEscapeHTML(false)
	_ = e.Encode(value) // it was decoded from JSON
	return strings.TrimSuffix(b.String(), "\n")
}

func show(value any) string {
	text := encode(value)
	if len(text) > maxShownBytes {
		return fmt.Sprintf(`"(%d bytes)"`, len(text))
	}
	return text
}

// differences lists how two JSON values differ, for people to read.
type differences []Difference

// compare appends the differences between two values. All recursion levels share one path buffer, which keeps the running time
// linear.
func (d *differences) compare(path []byte, before, after any) {
	if len(*d) > maxDifferences {
		return
	}

	var inner differences
	compared := false
	switch a := before.(type) {
	case map[string]any:
		if b, ok := after.(map[string]any); ok {
			inner.objects(path, a, b)
			compared = true
		}
	case []any:
		if b, ok := after.([]any); ok {
			inner.arrays(path, a, b)
			compared = true
		}
	default:
		compared = before == after
	}

	switch {
	case len(path) > maxShownBytes && (!compared || len(inner) > 0):
		inner = differences{{Path: string(path[:maxShownBytes+1])}} // the overlong path makes an ancestor report its whole value
	case !compared || len(inner) > maxDifferences || slices.ContainsFunc(inner, func(d Difference) bool { return len(d.Path) > maxShownBytes }):
		inner = differences{{Path: string(path), Before: show(before), After: show(after)}}
	}

	*d = append(*d, inner...)
}

// child appends a key or index to a JSON pointer, unless the path is too long to be shown.
func child(path []byte, part string) []byte {
	if len(path) > maxShownBytes {
		return path
	}
	return append(append(path, '/'), part...)
}

var pointerEscapes = strings.NewReplacer("~", "~0", "/", "~1")

func (d *differences) objects(path []byte, a, b map[string]any) {
	field := func(object map[string]any, name string) any {
		if value, ok := object[name]; ok {
			return value
		}
		return absent{}
	}

	names := slices.AppendSeq(slices.Collect(maps.Keys(a)), maps.Keys(b))
	slices.Sort(names)

	for _, name := range slices.Compact(names) {
		d.compare(child(path, pointerEscapes.Replace(name)), field(a, name), field(b, name))
	}
}

// arrays compares two arrays. An element that only one side has is reported as added or removed, so that adding one key to a flag
// segment yields one difference.
func (d *differences) arrays(path []byte, a, b []any) {
	commonA := commonStrings(a, b)
	commonB := commonStrings(b, a)
	for i, j := 0, 0; (i < len(a) || j < len(b)) && len(*d) <= maxDifferences; {
		switch {
		case j == len(b) || (i < len(a) && !commonA[i] && commonB[j]):
			d.compare(child(path, strconv.Itoa(i)), a[i], absent{})
			i++
		case i == len(a) || (commonA[i] && !commonB[j]):
			d.compare(child(path, strconv.Itoa(j)), absent{}, b[j])
			j++
		default:
			d.compare(child(path, strconv.Itoa(j)), a[i], b[j])
			i++
			j++
		}
	}
}

// commonStrings reports, for each element of a, whether it is a string that also occurs in b.
func commonStrings(a, b []any) []bool {
	inB := make(map[string]bool, len(b))
	for _, value := range b {
		if s, ok := value.(string); ok {
			inB[s] = true
		}
	}

	found := make([]bool, len(a))
	for i, value := range a {
		s, ok := value.(string)
		found[i] = ok && inB[s]
	}
	return found
}
