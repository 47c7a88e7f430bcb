package links

import (
	"cmp"
	"slices"
)

// Add merges other, the summary of a different set of links, into s, keeping at most mostVisited entries in s.MostVisited.
func (s *Summary) Add(other *Summary, mostVisited int) {
	s.Links += other.Links
	s.Clicks += other.Clicks
	s.Tags = addSums(s.Tags, other.Tags)
	s.Domains = addSums(s.Domains, other.Domains)
	s.MostVisited = append(s.MostVisited, other.MostVisited...)
	slices.SortStableFunc(s.MostVisited, func(a, b *VisitedLink) int { return cmp.Compare(b.Clicks, a.Clicks) })
	s.MostVisited = s.MostVisited[:min(len(s.MostVisited), mostVisited)]
}

// addSums merges a and b by adding up the sums with the same name. The result is sorted by clicks, highest first.
func addSums(a, b []*Sum) (sums []*Sum) {
	byName := make(map[string]*Sum)
	for _, s := range slices.Concat(a, b) {
		if byName[s.Name] == nil {
			byName[s.Name] = &Sum{Name: s.Name}
			sums = append(sums, byName[s.Name])
		}
		byName[s.Name].Links += s.Links
		byName[s.Name].Clicks += s.Clicks
	}

	slices.SortFunc(sums, func(a, b *Sum) int { return cmp.Or(cmp.Compare(b.Clicks, a.Clicks), cmp.Compare(a.Name, b.Name)) })
	return sums
}

// DefaultMostVisited is the number of links in Summary.MostVisited unless the request has a page size.
const DefaultMostVisited = 10
