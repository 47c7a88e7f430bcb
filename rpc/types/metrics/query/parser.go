package query

import (
	"errors"
	"regexp/syntax"
	"strings"

	"github.com/prometheus/prometheus/model/labels"
	"github.com/prometheus/prometheus/promql/parser"
	"github.com/prometheus/prometheus/util/strutil"
)

// Parser returns the parser for all expressions.
func Parser() parser.Parser { return limitedParser{parser.NewParser(parser.Options{})} }

// limitedParser looks at the regular expressions of matchers first, because parsing compiles them.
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

// checkPatterns returns an error if regular expressions are much larger than their texts once they are compiled.
func checkPatterns(patterns ...string) error {
	room := 1000
	for _, pattern := range patterns {
		room += 2*len(pattern) - SizeOfPattern(pattern)
	}
	if room < 0 {
		return errors.New("the regular expressions repeat too much: use * or + instead of large counts such as {999}")
	}
	return nil
}

// SizeOfPattern returns about how many instructions a regular expression has, or 0 if it is not valid.
func SizeOfPattern(pattern string) int {
	tree, err := syntax.Parse(pattern, syntax.Perl)
	if err != nil {
		return 0
	}
	return sizeOfTree(tree)
}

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
