package normal

import (
	"iter"
	"regexp"
	"strings"
	"unicode"
	"unicode/utf8"

	"github.com/rivo/uniseg"
)

// A match can start only near the beginning of a text. firstWords is the number of leading words at which it can start. In scripts
// without spaces, firstCharacters is the number of leading characters at which it can start.
const firstWords, firstCharacters = 4, 8

// MatchOffsets yields the offsets in a normal form at which a match can start. The first offset is 0.
func MatchOffsets(form string) iter.Seq[int] {
	return func(yield func(int) bool) {
		words := 0
		characters := 0
		for at, word := range segments(form) {
			for i, r := range word {
				if r >= utf8.RuneSelf && unicode.IsMark(r) {
					continue
				}

				isStart := at+i == 0
				switch characters++; {
				case ScriptOf(r) == Unspaced:
					isStart = characters <= firstCharacters
				case i == 0 && r != ' ' && !unicode.IsPunct(r):
					words++
					isStart = words <= firstWords
				}

				if isStart && !yield(at+i) {
					return
				}
			}

			if words >= firstWords && characters >= firstCharacters {
				return
			}
		}
	}
}

// segments splits form at Unicode word boundaries, and yields each piece with its offset.
func segments(form string) iter.Seq2[int, string] {
	isPlain := !strings.ContainsFunc(form, func(r rune) bool { return r != ' ' && (r < 'a' || r > 'z') })
	return func(yield func(int, string) bool) {
		for rest, state := form, -1; rest != ""; {
			var word string
			at := len(form) - len(rest)

			if isPlain { // fast path for text with only a-z and spaces
				word, rest, _ = strings.Cut(rest, " ")
			} else {
				word, rest, state = uniseg.FirstWordInString(rest, state)
			}

			if !yield(at, word) {
				return
			}
		}
	}
}

// MaxWord is the maximum size of a normal form in a WordSet, in bytes.
const MaxWord = 128

// WordSet is a set of entries, each a word or a sequence of words in normal form. Its zero value is empty.
type WordSet struct {
	// parts maps each entry to true, and each of its prefixes that ends at a word boundary to false.
	parts map[string]bool
}

// Add adds a normal form.
func (s *WordSet) Add(form string) {
	if s.parts == nil {
		s.parts = make(map[string]bool)
	}

	key := punctuationToSpaces(form)
	for _, end := range appendBounds(nil, key) {
		s.parts[key[:end]] = s.parts[key[:end]] || end == len(key)
	}
}

// punctuationToSpaces replaces punctuation with spaces, so that punctuation cannot hide a word.
func punctuationToSpaces(form string) string {
	if !strings.ContainsFunc(form, unicode.IsPunct) {
		return form
	}

	words := strings.FieldsFunc(form, func(r rune) bool { return r == ' ' || unicode.IsPunct(r) })
	if len(words) <= 1 { // keep a single word's punctuation, so that "c#" does not become "c"
		return form
	}
	return strings.Join(words, " ")
}

// Matches reports whether text, whose normal form is form, contains one of the entries as a whole word. In scripts without spaces, an
// entry matches as any substring.
func (s *WordSet) Matches(text, form string) bool {
	if s.parts == nil {
		return false
	}
	if isIn := s.isInForm(form); isIn || isASCII(text) {
		return isIn
	}

	// Unusual characters can disguise a banned word. Try the text again without the barely visible characters that the normal form
	// turns into spaces (joined), and with spaces for the characters that can separate words without being spaces (split).
	const thinSpace, hairSpace = '\u2009', '\u200a'
	joined := strings.Map(replacing(-1, func(r rune) bool { return r == nonJoiner || r == thinSpace || r == hairSpace }), text)
	split := strings.Map(replacing(' ', func(r rune) bool { return isInvisible(r) || r == '™' || r == '℠' }), text)
	return (joined != text && s.isInForm(Form(joined))) || (split != text && s.isInForm(Form(split)))
}

func replacing(by rune, isChosen func(rune) bool) func(rune) rune {
	return func(r rune) rune {
		if isChosen(r) {
			return by
		}
		return r
	}
}

func (s *WordSet) isInForm(form string) bool {
	other := punctuationToSpaces(form)
	return s.hasPartOf(form) || (other != form && s.hasPartOf(other))
}

// appendBounds appends the offsets at which a word can begin or end.
func appendBounds(bounds []int, form string) []int {
	wasInWord := false
	for at, r := range form {
		if at > 0 && r >= utf8.RuneSelf && unicode.IsMark(r) {
			continue
		}

		isInWord := (unicode.IsLetter(r) || unicode.IsDigit(r)) && ScriptOf(r) != Unspaced
		if !isInWord || !wasInWord {
			bounds = append(bounds, at)
		}
		wasInWord = isInWord
	}
	return append(bounds, len(form))
}

// hasPartOf reports whether any substring of form between two word boundaries is an entry of the set.
func (s *WordSet) hasPartOf(form string) bool {
	bounds := appendBounds(make([]int, 0, 16), form)
	for i, from := range bounds {
		for _, to := range bounds[i+1:] {
			isWhole, isBeginning := s.parts[form[from:to]]
			if isWhole {
				return true
			}
			if !isBeginning {
				break
			}
		}
	}
	return false
}

// personalData matches an e-mail address, or seven digits separated only by spaces or punctuation.
var personalData = regexp.MustCompile(`[^ ] ?@ ?[^ ]+\.|[^ ]@[^ ]|\p{Nd}(?:[^\pL\pN]{0,3}\p{Nd}){6}`)

// MayContainPII reports whether a normal form may contain an e-mail address, a card or a phone number.
func MayContainPII(form string) bool { return personalData.MatchString(form) }
