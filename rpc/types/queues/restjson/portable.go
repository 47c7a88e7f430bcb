package restjson

import (
	"bytes"
	"errors"
	"io"
	"strconv"
	"strings"

	"github.com/go-json-experiment/json/jsontext"
)

// Common parsers have limits: Ruby's allows 100 levels of nesting, and Java's Jackson allows 1,000 digits in a number.
const maxDepth, maxDigits = 90, 1000

// portable reports whether common parsers accept text, which must be valid JSON. A payload that they reject would make the whole
// response unreadable, including the other tasks in it.
func portable(text []byte) bool {
	in := jsontext.NewDecoder(bytes.NewBuffer(text), jsontext.AllowDuplicateNames(true))
	for {
		token, err := in.ReadToken()
		if err != nil { // the end of the text, invalid UTF-8 or an unpaired surrogate
			return errors.Is(err, io.EOF)
		}

		if in.StackDepth() > maxDepth || (token.Kind() == '0' && !portableNumber(token.String())) {
			return false
		}
	}
}

func portableNumber(number string) bool {
	if len(strings.TrimPrefix(number, "-")) > maxDigits {
		return false
	}
	_, err := strconv.ParseFloat(number, 64) // fails if the number is too large for a double
	return err == nil
}
