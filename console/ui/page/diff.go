package page

import (
	"slices"
	"strings"
)

// Line is one line of a diff.
type Line struct {
	Sign string // "+", "-", " ", or "…" for omitted lines
	Text string
}

const (
	contextLines = 4
	// maxPairs limits the number of cells in the dynamic-programming table of align. Larger changes are shown as a removal of all
	// lines followed by an insertion.
	maxPairs = 1 << 20
)

// Diff returns the changed lines of a text with surrounding context, for the template "diff".
func Diff(before, after string) (shown []Line) {
	if before == after {
		return nil
	}

	all := compare(lines(before), lines(after))
	for i, line := range all {
		near := all[max(i-contextLines, 0):min(i+contextLines+1, len(all))]
		if slices.ContainsFunc(near, func(l Line) bool { return l.Sign != " " }) {
			shown = append(shown, line)
		} else if len(shown) == 0 || shown[len(shown)-1].Sign != "…" {
			shown = append(shown, Line{Sign: "…"})
		}
	}
	return shown
}

func lines(text string) []string {
	if text == "" {
		return nil
	}
	return strings.Split(strings.TrimSuffix(text, "\n"), "\n")
}

// withSign converts texts to diff lines with the given sign.
func withSign(sign string, texts []string) (list []Line) {
	for _, text := range texts {
		list = append(list, Line{sign, text})
	}
	return list
}

// compare returns the full diff of a and b. It strips the common prefix and suffix first, to keep the input of align small.
func compare(a, b []string) []Line {
	head := 0
	tail := 0

	shorter := min(len(a), len(b))
	for head < shorter && a[head] == b[head] {
		head++
	}

	for head+tail < shorter && a[len(a)-1-tail] == b[len(b)-1-tail] {
		tail++
	}
	return slices.Concat(withSign(" ", a[:head]), align(a[head:len(a)-tail], b[head:len(b)-tail]), withSign(" ", a[len(a)-tail:]))
}

// align diffs a and b by finding their longest common subsequence (LCS).
func align(a, b []string) (list []Line) {
	width := len(b) + 1
	if len(a)+1 > maxPairs/width {
		return append(withSign("-", a), withSign("+", b)...)
	}

	common := make([]uint16, (len(a)+1)*width) // at i*width+j: the LCS length of a[i:] and b[j:]
	for i := range slices.Backward(a) {
		for j := range slices.Backward(b) {
			if at := i*width + j; a[i] == b[j] {
				common[at] = common[at+width+1] + 1
			} else {
				common[at] = max(common[at+width], common[at+1])
			}
		}
	}

	i := 0
	j := 0
	for i < len(a) && j < len(b) {
		switch at := i*width + j; {
		case a[i] == b[j]:
			list = append(list, Line{" ", a[i]})
			i++
			j++
		case common[at+width] >= common[at+1]:
			list = append(list, Line{"-", a[i]})
			i++
		default:
			list = append(list, Line{"+", b[j]})
			j++
		}
	}

	return slices.Concat(list, withSign("-", a[i:]), withSign("+", b[j:]))
}
