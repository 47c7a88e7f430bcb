// Package spreadsheet prevents CSV injection, in which a spreadsheet evaluates the cells of a CSV file as formulas.
//
// A spreadsheet may split a line at semicolons or tabs, even if the file is meant to have commas. So a formula can also
// begin after one of them, or after a line break.
package spreadsheet

import (
	"regexp"
	"strings"
)

const separators = ";\t\r\n"

// Both expressions also match text that looks already escaped, so that escaping is reversible.
var (
	formulaAtStart = regexp.MustCompile(`^'*[ "]*[=+\-@\t\r\n]`)
	formulaWithin  = regexp.MustCompile(`^'*[ "]*[=+\-@]`)
)

// Escape puts an apostrophe before each part of a cell that could be a formula.
func Escape(cell string) string {
	return changeFormulas(cell, func(formula string) string { return "'" + formula })
}

// Unescape undoes Escape.
func Unescape(cell string) string {
	return changeFormulas(cell, func(formula string) string { return strings.TrimPrefix(formula, "'") })
}

// changeFormulas splits a cell after each separator, and applies change to the parts that could be formulas.
func changeFormulas(cell string, change func(string) string) string {
	var changed strings.Builder
	for formula := formulaAtStart; cell != ""; formula = formulaWithin {
		end := len(cell)
		if i := strings.IndexAny(cell, separators); i >= 0 {
			end = i + 1
		}

		part := cell[:end]
		if formula.MatchString(part) {
			part = change(part)
		}

		changed.WriteString(part)
		cell = cell[end:]
	}

	return changed.String()
}
