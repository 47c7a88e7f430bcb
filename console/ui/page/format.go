package page

import (
	"bytes"
	"encoding/json"
	"fmt"
	"html/template"
	"math"
	"regexp"
	"strconv"
	"strings"
	"time"

	"github.com/go-json-experiment/json/jsontext"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"
)

// none is the placeholder for a missing value.
const none = "–"

// Funcs returns the functions that all templates have.
func Funcs() template.FuncMap {
	return template.FuncMap{
		"url": URL, "number": Number, "short": Short, "bytes": Bytes, "duration": Duration, "percent": Percent,
		"json": JSON, "command": Command, "diff": Diff,
	}
}

// toFloat converts a number of any type to float64. ok is false if it is not finite.
func toFloat(number any) (f float64, ok bool) {
	if f, ok = number.(float64); !ok {
		var err error
		f, err = strconv.ParseFloat(fmt.Sprint(number), 64)
		ok = err == nil
	}
	return f, ok && !math.IsNaN(f) && !math.IsInf(f, 0)
}

// rounded formats f with three significant digits and at most four decimal places. It keeps all digits before the decimal point.
func rounded(f float64) string {
	scale := 1.0
	for math.Abs(f*scale) < 100 && scale < 1e4 {
		scale *= 10
	}
	return strconv.FormatFloat(math.Round(f*scale)/scale, 'f', -1, 64)
}

// Number formats a number as in "1,234,567". Integers keep all digits.
func Number(number any) string {
	f, ok := toFloat(number)
	if !ok {
		return none
	}

	text := fmt.Sprint(number)
	if strings.ContainsAny(text, ".e") {
		text = rounded(f)
	}

	whole, _, _ := strings.Cut(text, ".")
	for i := len(whole) - 3; i > 0 && text[i-1] != '-'; i -= 3 {
		text = text[:i] + "," + text[i:]
	}
	return text
}

// Short formats a number as in "1.23 M".
func Short(number any) string { return scaled(number, 1000, "", " k", " M", " G", " T") }

// Bytes formats a size as in "1.5 GiB".
func Bytes(number any) string { return scaled(number, 1024, " B", " KiB", " MiB", " GiB", " TiB") }

// scaled divides number by step until it is less than step, and appends the corresponding unit.
func scaled(number any, step float64, units ...string) string {
	f, ok := toFloat(number)
	if !ok {
		return none
	}

	for math.Round(math.Abs(f)) >= step && len(units) > 1 {
		f = f / step
		units = units[1:]
	}
	return rounded(f) + units[0]
}

// Percent formats 0.125 as "12.5%".
func Percent(fraction any) string {
	if f, ok := toFloat(fraction); ok {
		return rounded(100*f) + "%"
	}
	return none
}

const day = 24 * time.Hour

func unitOf(d time.Duration) (time.Duration, string) {
	switch d = d.Abs(); {
	case d >= 2*day:
		return day, " days"
	case d >= time.Hour:
		return time.Hour, " h"
	case d >= time.Minute:
		return time.Minute, " min"
	case d >= time.Second || d == 0:
		return time.Second, " s"
	case d >= time.Millisecond:
		return time.Millisecond, " ms"
	}
	return time.Microsecond, " µs"
}

// Duration formats a duration as in "1.5 ms" or "3 days".
func Duration(d time.Duration) string {
	unit, name := unitOf(d)
	return rounded(float64(d)/float64(unit)) + name
}

// roughly formats d as a whole number of its display unit, as in "3 min".
func roughly(d time.Duration) string {
	unit, _ := unitOf(d)
	return Duration(d.Round(unit))
}

// maxIndented is the largest product of size and nesting depth at which JSON is still indented. The size of the indented text
// grows with that product.
const maxIndented = 8 << 20

// JSON indents JSON text, a protobuf message or another value. Numbers are not rounded. Text that is not JSON is
// returned as it is.
func JSON(value any) string {
	var text []byte
	var err error
	switch v := value.(type) {
	case string:
		text = []byte(v)
	case []byte:
		text = v
	case proto.Message:
		text, err = protojson.MarshalOptions{UseProtoNames: true}.Marshal(v)
	default:
		text, err = json.Marshal(v)
	}

	if err != nil {
		return err.Error()
	}

	var indented bytes.Buffer
	if len(text)*depth(text) <= maxIndented && json.Indent(&indented, text, "", "  ") == nil {
		text = indented.Bytes()
	}
	return strings.ToValidUTF8(string(text), "\uFFFD")
}

// depth returns how deeply JSON text is nested.
func depth(text []byte) (deepest int) {
	d := jsontext.NewDecoder(bytes.NewBuffer(text), jsontext.AllowDuplicateNames(true), jsontext.AllowInvalidUTF8(true))
	for _, err := d.ReadToken(); err == nil; _, err = d.ReadToken() {
		deepest = max(deepest, d.StackDepth())
	}
	return deepest
}

var (
	control   = regexp.MustCompile(`[\x00-\x09\x0b-\x1f\x7f]`) // not the line feed
	plainWord = regexp.MustCompile(`^[\w@%+:,./-][\w@%+=:,./-]*$`)
)

// Command returns a holdfast command line with the given arguments, quoted for POSIX shells.
func Command(args ...string) string {
	words := []string{"holdfast"}
	for _, word := range args {
		words = append(words, quote(word))
	}
	return strings.Join(words, " ")
}

// quote quotes a word for the shell. It also escapes control characters, because a terminal interprets them even inside quotes
// when the command is pasted.
func quote(word string) string {
	if plainWord.MatchString(word) {
		return word
	}
	return control.ReplaceAllStringFunc("'"+strings.ReplaceAll(word, "'", `'\''`)+"'", func(c string) string {
		return fmt.Sprintf(`'$'\x%02x''`, c)
	})
}
