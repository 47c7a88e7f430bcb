package normal

import "strings"

// AppendPhoneticKey appends the phonetic key of a normal form: the Metaphone code of each word, followed by a space. See Lawrence
// Philips, "Hanging on the Metaphone" (1990). Digits are kept, and characters other than ASCII letters are dropped.
func AppendPhoneticKey(dst []byte, form string) []byte {
	for text := range strings.FieldsFuncSeq(form, func(r rune) bool { return r == ' ' || r == '-' }) {
		w := word(withoutSilentStart(text))
		before := len(dst)

		for i := range len(w) {
			if isDouble := w.at(i-1) == w[i] && w[i] != 'c' && w[i] >= 'a'; !isDouble {
				dst = append(dst, w.codeAt(i)...)
			}
		}

		if len(dst) > before {
			dst = append(dst, ' ')
		}
	}
	return dst
}

func withoutSilentStart(text string) string {
	switch text[:min(len(text), 2)] {
	case "ae", "gn", "kn", "pn", "wr":
		return text[1:]
	case "wh":
		return "w" + text[2:]
	}
	return text
}

type word string

// at returns the byte at position i, or 0 if i is out of range.
func (w word) at(i int) byte {
	if i < 0 || i >= len(w) {
		return 0
	}
	return w[i]
}

// is reports whether the letter at position i is one of letters.
func (w word) is(i int, letters string) bool { return strings.IndexByte(letters, w.at(i)) >= 0 }

// isFollowedBy reports whether one of texts follows position i.
func (w word) isFollowedBy(i int, texts ...string) bool {
	for _, text := range texts {
		if strings.HasPrefix(string(w[i+1:]), text) {
			return true
		}
	}
	return false
}

const vowels, softVowels = "aeiou", "eiy"

func either(condition bool, yes, no string) string {
	if condition {
		return yes
	}
	return no
}

// codeAt returns the Metaphone code for the letter at position i. In a code, "x" stands for the sound "sh", and "#" for "th".
func (w word) codeAt(i int) string {
	own := string(w[i : i+1])
	switch w[i] {
	case 'a', 'e', 'i', 'o', 'u':
		return either(i == 0, own, "")
	case 'b':
		return either(i == len(w)-1 && w.at(i-1) == 'm', "", own)
	case 'c':
		return w.codeOfC(i)
	case 'd':
		return either(w.isFollowedBy(i, "ge", "gi", "gy"), "j", "t")
	case 'g':
		return w.codeOfG(i)
	case 'h':
		return either(w.is(i+1, vowels) && !w.is(i-1, "cgpst"), own, "")
	case 'k':
		return either(w.at(i-1) == 'c', "", own)
	case 'p':
		return either(w.isFollowedBy(i, "h"), "f", own)
	case 'q':
		return "k"
	case 's':
		return either(w.isFollowedBy(i, "h", "ia", "io"), "x", own)
	case 't':
		return w.codeOfT(i)
	case 'v':
		return "f"
	case 'w', 'y':
		return either(w.is(i+1, vowels), own, "")
	case 'x':
		return either(i == 0, "s", "ks")
	case 'z':
		return "s"
	}

	return either(w.is(i, "fjlmnr0123456789"), own, "")
}

func (w word) codeOfC(i int) string {
	switch isAfterS := w.at(i-1) == 's'; {
	case w.isFollowedBy(i, "h"):
		return either(isAfterS, "k", "x")
	case w.is(i+1, softVowels):
		return either(isAfterS, "", either(w.isFollowedBy(i, "ia"), "x", "s"))
	}
	return "k"
}

func (w word) codeOfG(i int) string {
	switch rest := w[i+1:]; {
	case w.isFollowedBy(i, "h") && !w.is(i+2, vowels), rest == "n", rest == "ned":
		return ""
	case w.is(i+1, softVowels):
		return either(w.at(i-1) == 'd', "", "j")
	}
	return "k"
}

func (w word) codeOfT(i int) string {
	switch {
	case w.isFollowedBy(i, "ia", "io"):
		return "x"
	case w.isFollowedBy(i, "h"):
		return "#"
	case w.isFollowedBy(i, "ch"):
		return ""
	}
	return "t"
}
