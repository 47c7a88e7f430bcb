package main

import (
	"strings"

	"github.com/holdfastdb/holdfast/rpc/all"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// grantList is a pflag.Value for a comma-separated list of access grants.
type grantList []access.Grant

func (*grantList) Type() string { return "grants" }

func (l *grantList) String() string {
	texts := make([]string, len(*l))
	for i, g := range *l {
		texts[i] = g.String()
	}
	return strings.Join(texts, ",")
}

func (l *grantList) Set(list string) error {
	for text := range strings.FieldsFuncSeq(list, func(r rune) bool { return r == ',' }) {
		g, err := all.Types.ParseGrant(strings.TrimSpace(text))
		if err != nil {
			return err
		}
		*l = append(*l, g)
	}
	return nil
}
