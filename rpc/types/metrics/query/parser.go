package query

import (
	"errors"
	"regexp"
	"regexp/syntax"
	"strconv"
	"strings"
	"unicode/utf8"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/util/strutil"
)

// Parser returns the parser for all expressions.
func Parser() parser.Parser { return limitedParser{parser.NewParser(parser.Options{})} }

// limitedParser checks the cost of regular expressions before parsing, because the parser compiles them.
type limitedParser struct{ parser.Parser }

// ParseExpr implements parser.Parser.
func (p limitedParser) ParseExpr(text string) (parser.Expr, error) {
	if err := checkPatterns(patternsIn(text)...); err != nil {
		return nil, err
	}
	return p.Parser.ParseExpr(text)
}

// ParseMetricSelectors implements parser.Parser.
func (p limitedParser) ParseMetricSelectors(texts []string) ([][]*labels.Matcher, error) {
	var patterns []string
	for _, text := range texts {
		patterns = append(patterns, patternsIn(text)...)
	}

	if err := checkPatterns(patterns...); err != nil {
		return nil, err
	}
	return p.Parser.ParseMetricSelectors(texts)
}

// patternsIn returns the regular expressions of the =~ and !~ matchers in expr, without compiling them.
func patternsIn(expr string) (patterns []string) {
	if !strings.Contains(expr, "~") {
		return nil
	}

	var item parser.Item
	for lexer, isPattern := parser.Lex(expr), false; item.Typ != parser.EOF; {
		switch lexer.NextItem(&item); item.Typ {
		case parser.ERROR:
			return patterns
		case parser.COMMENT:
			continue
		case parser.STRING:
			if pattern, err := strutil.Unquote(item.Val); err == nil && isPattern {
				patterns = append(patterns, pattern)
			}
		}
		isPattern = item.Typ == parser.EQL_REGEX || item.Typ == parser.NEQ_REGEX
	}

	return patterns
}

// checkPatterns returns an error if regular expressions are too expensive to compile.
func checkPatterns(patterns ...string) error {
	var budget patternBudget
	for _, pattern := range patterns {
		if err := budget.add(pattern); err != nil {
			return err
		}
	}
	return nil
}

const (
	// maxClassWork limits the total classWork of a query, because parsing cannot be interrupted.
	maxClassWork = 500_000
	// maxGrowth limits the expansion caused by repeat counts: a query's regular expressions may compile to at most 2*length + maxGrowth
	// instructions.
	maxGrowth = 1000
)

// patternBudget sums up the cost of compiling the regular expressions of a query.
type patternBudget struct{ classWork, growth int }

func (b *patternBudget) add(pattern string) error {
	b.classWork += classWork(pattern)
	if b.classWork > maxClassWork {
		return errors.New(`the regular expressions have too many large character classes: use fewer \p classes, or narrower ranges with (?i)`)
	}

	b.growth += SizeOfPattern(pattern) - 2*len(pattern)
	if b.growth > maxGrowth {
		return errors.New("the regular expressions repeat too much: use * or + instead of large counts such as {999}")
	}
	return nil
}

var (
	foldFlag = regexp.MustCompile(`\(\?[a-zA-Z-]*i`)
	// rangeEnd matches what may be the end of a range beyond Latin-1, such as the "-я" in [а-я], as a character or in hexadecimal.
	rangeEnd = regexp.MustCompile(`-(?:([^\x00-\xff])|\\x\{([0-9a-fA-F]+)\})`)
)

// classWork estimates, without parsing, how many characters the parser visits for the character classes of a regular expression. The
// parser copies the table of each Unicode class, and with (?i) it looks up the other cases of each character in a range.
func classWork(pattern string) int {
	const unicodeClass, lastWithCases = 2000, 0x1ffff
	work := unicodeClass * (strings.Count(pattern, `\p`) + strings.Count(pattern, `\P`))
	if !foldFlag.MatchString(pattern) {
		return work
	}

	for _, match := range rangeEnd.FindAllStringSubmatch(pattern, -1) {
		character := match[1]
		hexadecimal := match[2]
		last, _ := utf8.DecodeRuneInString(character)
		if hexadecimal != "" {
			number, _ := strconv.ParseInt(hexadecimal, 16, 32) // on overflow, it is the largest value
			last = rune(number)
		}
		work += int(min(last, lastWithCases))
	}
	return work
}

// SizeOfPattern estimates the number of instructions that a regular expression compiles to. It returns 0 for an invalid one.
func SizeOfPattern(pattern string) int {
	tree, err := syntax.Parse(pattern, syntax.Perl)
	if err != nil {
		return 0
	}
	return sizeOfTree(tree)
}

// ParsingCost estimates the work of parsing a regular expression, in characters. Check this cost before calling SizeOfPattern, because
// SizeOfPattern parses the pattern.
func ParsingCost(pattern string) int { return len(pattern) + classWork(pattern) }

func sizeOfTree(tree *syntax.Regexp) int {
	size := 1
	if tree.Op == syntax.OpLiteral {
		size = len(tree.Rune)
	}

	for _, part := range tree.Sub {
		size += sizeOfTree(part)
	}

	if tree.Op == syntax.OpRepeat {
		size *= max(tree.Min, tree.Max, 1)
	}
	return size
}
