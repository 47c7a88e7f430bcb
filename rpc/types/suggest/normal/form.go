// Package normal normalizes texts for comparison, splits them into words, and computes their phonetic keys.
package normal

import (
	"strings"
	"unicode"
	"unicode/utf8"

	"golang.org/x/text/cases"
	"golang.org/x/text/unicode/norm"
)

// MaxLength is the maximum length of a text in characters. MaxBytes is the maximum size of its normal form, which some ligatures
// make much longer.
const MaxLength, MaxBytes = 256, 1024

const (
	nonJoiner = '\u200c'
	breve     = '\u0306'
	tatweel   = '\u0640'
)

// Form returns the normal form of a UTF-8 text: case-folded, without accents, and with whitespace collapsed. It does not depend on the
// language. Even Turkish needs no special case, because dotted and dotless i both become a plain i.
func Form(text string) string {
	if isASCII(text) {
		text = strings.ToLower(text)
	} else {
		text = norm.NFKD.String(cases.Fold().String(norm.NFKD.String(text)))
	}

	var b strings.Builder
	b.Grow(len(text))

	base := ' '
	hasGap := false
	for _, r := range text {
		switch {
		case unicode.IsSpace(r) || unicode.IsControl(r) || r == nonJoiner:
			base, hasGap = ' ', b.Len() > 0
			continue
		case r >= utf8.RuneSelf && isDropped(base, r):
			continue
		case r < utf8.RuneSelf || !unicode.IsMark(r):
			base = r
		}

		if hasGap {
			b.WriteByte(' ')
		}

		hasGap = false
		if plain := replacementFor(r); plain != "" {
			b.WriteString(plain)
		} else {
			b.WriteRune(r)
		}
	}

	return b.String()
}

func isASCII(text string) bool {
	return !strings.ContainsFunc(text, func(r rune) bool { return r >= utf8.RuneSelf })
}

// isDropped reports whether r is a character that people omit when typing. base is the preceding character that is not a combining
// mark.
func isDropped(base, r rune) bool {
	switch {
	case r == tatweel, isInvisible(r), unicode.Is(unicode.Variation_Selector, r):
		return true
	case !unicode.IsMark(r), base == 'и' && r == breve:
		return false
	}
	return base < utf8.RuneSelf || unicode.In(base, unicode.Latin, unicode.Greek, unicode.Cyrillic, unicode.Arabic, unicode.Hebrew)
}

// replacementFor returns the replacement for a character that Unicode decomposition does not simplify, or "" to keep it.
func replacementFor(r rune) string {
	switch r {
	case 'ł':
		return "l"
	case 'ø':
		return "o"
	case 'đ', 'ð':
		return "d"
	case 'ı':
		return "i"
	case 'æ':
		return "ae"
	case 'œ':
		return "oe"
	case 'þ':
		return "th"
	case '’':
		return "'"
	case 'ي', 'ى':
		return "ی"
	case 'ك':
		return "ک"
	}

	switch {
	case r >= '٠' && r <= '٩':
		return string('0' + r - '٠')
	case r >= '۰' && r <= '۹':
		return string('0' + r - '۰')
	}
	return keystrokesOf(r)
}

// keystrokesOf returns the keystrokes for a Hangul final consonant or compound vowel, or "". Comparing keystrokes lets partial
// input match: during typing, the first consonant of the next syllable appears as the last consonant of the previous one.
func keystrokesOf(r rune) string {
	const firstVowel, lastVowel, firstFinal, lastFinal = '\u116a', '\u1174', '\u11a8', '\u11c2'
	var keys string

	switch {
	case r >= firstVowel && r <= lastVowel:
		keys = [...]string{"ㅗㅏ", "ㅗㅐ", "ㅗㅣ", "", "", "ㅜㅓ", "ㅜㅔ", "ㅜㅣ", "", "", "ㅡㅣ"}[r-firstVowel]
	case r >= firstFinal && r <= lastFinal:
		keys = [...]string{
			"ㄱ", "ㄲ", "ㄱㅅ", "ㄴ", "ㄴㅈ", "ㄴㅎ", "ㄷ", "ㄹ", "ㄹㄱ", "ㄹㅁ", "ㄹㅂ", "ㄹㅅ", "ㄹㅌ", "ㄹㅍ", "ㄹㅎ", "ㅁ", "ㅂ", "ㅂㅅ", "ㅅ", "ㅆ", "ㅇ", "ㅈ", "ㅊ", "ㅋ", "ㅌ", "ㅍ", "ㅎ",
		}[r-firstFinal]
	default:
		return ""
	}
	return norm.NFKD.String(keys)
}

// Sanitize prepares user input for display to others. It removes invisible characters and long runs of combining marks.
func Sanitize(text string) string {
	const joiner, maxMarks = '\u200d', 4
	marks := 0
	text = strings.Map(func(r rune) rune {
		if marks++; !unicode.IsMark(r) {
			marks = 0
		}
		if marks > maxMarks || (isInvisible(r) && r != joiner && r != nonJoiner) {
			return -1
		}
		return r
	}, text)
	return strings.Join(strings.Fields(text), " ")
}

func isInvisible(r rune) bool {
	return r >= utf8.RuneSelf && unicode.In(r, unicode.Cf, unicode.Other_Default_Ignorable_Code_Point)
}

// Script is a group of letters that are typed on the same keyboard.
type Script uint8

// Unspaced stands for all scripts without spaces between words. Latin includes all of ASCII, even digits and punctuation.
const (
	Latin Script = iota
	Unspaced
	other
)

// ScriptOf returns the script of a character in normal form.
func ScriptOf(r rune) Script {
	const longVowel = 'ー'
	if r < utf8.RuneSelf || unicode.Is(unicode.Latin, r) {
		return Latin
	}
	if r == longVowel || unicode.In(r, unicode.Han, unicode.Hiragana, unicode.Katakana, unicode.Thai, unicode.Lao, unicode.Khmer, unicode.Myanmar) {
		return Unspaced
	}
	return other + Script(min(r>>8, 200)) // each of the other alphabets lies in one block of Unicode
}
