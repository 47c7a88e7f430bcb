package clients

import (
	"errors"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/VictoriaMetrics/metricsql"
)

// seriesLabels lists the known label values, indexed by series name and then by label name.
type seriesLabels map[string]map[string][]string

// query is a PromQL expression from an alert or a dashboard. source says where it comes from, and text is a legend or summary that
// may refer to labels of the result.
type query struct{ source, expr, text string }

var (
	labelInText      = regexp.MustCompile(`{{ *(?:\$labels\.)?(\w+) *}}`)
	grafanaVariables = strings.NewReplacer("$__rate_interval", "1m", "$job", "holdfast", "$queue", ".*")
)

// check returns an error if a query uses a metric or a label that does not exist, or matches on a label value that
// no series has.
func (x seriesLabels) check(q query) error {
	e, err := metricsql.Parse(grafanaVariables.Replace(q.expr))
	if err != nil {
		return err
	}

	labels, err := x.labelsOf(e)
	for _, match := range labelInText.FindAllStringSubmatch(q.text, -1) {
		err = errors.Join(err, requireLabels(labels, match[1]))
	}
	return err
}

func requireLabels(have []string, want ...string) error {
	for _, label := range want {
		if !slices.Contains(have, label) {
			return fmt.Errorf("no label %s among %v", label, have)
		}
	}
	return nil
}

// labelsOf returns the labels of the result of an expression.
func (x seriesLabels) labelsOf(e metricsql.Expr) ([]string, error) {
	switch e := e.(type) {
	case *metricsql.NumberExpr:
		return nil, nil
	case *metricsql.MetricExpr:
		return x.selectorLabels(e.LabelFilterss[0])
	case *metricsql.RollupExpr:
		return x.labelsOf(e.Expr)
	case *metricsql.FuncExpr:
		labels, err := x.labelsOfAll(e.Args)
		if e.Name == "histogram_quantile" {
			err = errors.Join(err, requireLabels(labels, "le"))
		}
		return labels, err
	case *metricsql.AggrFuncExpr:
		labels, err := x.labelsOfAll(e.Args)
		err = errors.Join(err, requireLabels(labels, e.Modifier.Args...))
		if e.Name == "topk" {
			return labels, err
		}
		if e.Modifier.Op != "without" {
			return e.Modifier.Args, err
		}
	case *metricsql.BinaryOpExpr:
		left, leftErr := x.labelsOf(e.Left)
		right, rightErr := x.labelsOf(e.Right)
		on := e.GroupModifier.Args
		if len(on) == 0 && len(left) > 0 && len(right) > 0 {
			on = slices.Concat(left, right)
		}

		err := errors.Join(leftErr, rightErr, requireLabels(left, on...), requireLabels(right, on...))
		if len(left) == 0 || e.JoinModifier.Op == "group_right" {
			return right, err
		}
		return left, err
	}

	return nil, fmt.Errorf("this test cannot check %s", e.AppendString(nil))
}

func (x seriesLabels) labelsOfAll(args []metricsql.Expr) (all []string, err error) {
	for _, arg := range args {
		labels, argErr := x.labelsOf(arg)
		all, err = append(all, labels...), errors.Join(err, argErr)
	}
	return all, err
}

// selectorLabels returns the labels of the series that a selector matches. The first filter must be the metric name.
func (x seriesLabels) selectorLabels(filters []metricsql.LabelFilter) ([]string, error) {
	name := filters[0].Value
	if x[name] == nil {
		return nil, fmt.Errorf("no metric %s", name)
	}

	for _, f := range filters[1:] {
		if values := x[name][f.Label]; values == nil || (!f.IsRegexp && !slices.Contains(values, f.Value)) {
			return nil, fmt.Errorf("no series of %s has %s", name, f.AppendString(nil))
		}
	}
	return slices.Sorted(maps.Keys(x[name])), nil
}

func TestMonitoringFindsStaleQueries(t *testing.T) {
	x := seriesLabels{"a": {"k": {"v"}, "l": {"v"}}, "b": {"k": {"v"}}}
	must(t, x.check(query{expr: `sum by (k) (rate(a{l="v"}[1m])) / b`, text: "{{k}}"}))

	for _, q := range []query{
		{expr: `a +`},
		{expr: `a > rate(gone[1m])`},
		{expr: `a{gone=~"v"}`},
		{expr: `a{k="gone"}`},
		{expr: `sum by (l) (max by (k) (a))`},
		{expr: `a - on (l) b`},
		{expr: `a / b`},
		{expr: `histogram_quantile(0.5, a)`},
		{expr: `sum(a)`, text: "{{k}}"},
		{expr: `b`, text: "{{ $labels.l }}"},
	} {
		if x.check(q) == nil {
			t.Errorf("%s %s: got no error, want one", q.expr, q.text)
		}
	}
}
