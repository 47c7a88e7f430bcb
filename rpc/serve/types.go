package serve

import (
	"cmp"
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/holdfastdb/holdfast/fsm"
	"github.com/holdfastdb/holdfast/fsm/catalog"
	"github.com/holdfastdb/holdfast/rpc/security/access"
)

// Types is a list of Type declarations. Its methods derive from them the areas, backup parts, settings and metric families.
type Types []Type

// ID returns the type ID under which the type's data is stored: the ID of its state machine, or catalog.TypeID if the type has only
// settings. It returns 0 if the type stores nothing.
func (t *Type) ID() uint8 {
	id := cmp.Or(t.State.ID, t.Catalog.ID)
	if id == 0 && len(t.Settings) > 0 {
		return catalog.TypeID
	}
	return id
}

// level returns the feature level in which a type was added.
func (t *Type) level() int { return max(t.State.Level, t.Catalog.Level) }

// isData reports whether t is a data type, as opposed to an administrative service.
func (t *Type) isData() bool {
	return t.Area != "" && t.Area != access.Everything && t.Area.HasNames()
}

// DataTypes returns the data types, omitting administrative services.
func (all Types) DataTypes() Types {
	return slices.DeleteFunc(slices.Clone(all), func(t Type) bool { return !t.isData() })
}

// WithUserData returns the data types that store data about users.
func (all Types) WithUserData() Types {
	return slices.DeleteFunc(all.DataTypes(), func(t Type) bool { return t.NoUserData != "" })
}

// AtLevel returns the types that are available at a feature level.
func (all Types) AtLevel(level int) Types {
	return slices.DeleteFunc(slices.Clone(all), func(t Type) bool { return t.level() > level })
}

// DataAreas returns the areas of the data types.
func (all Types) DataAreas() (areas []access.Area) {
	for _, t := range all.DataTypes() {
		areas = append(areas, t.Area)
	}
	return areas
}

// Areas returns all areas that can appear in a grant, except for the wildcard *.
func (all Types) Areas() []access.Area {
	return append(all.DataAreas(), access.Cluster, access.Keys, access.Audit)
}

// Titles returns the titles of the data types in the form "a, b and c".
func (all Types) Titles() string {
	var titles []string
	for _, t := range all.DataTypes() {
		titles = append(titles, t.Title)
	}
	return JoinWords(titles, "and")
}

// JoinWords joins words into an English list such as "a, b or c", with conjunction before the last word.
func JoinWords[S ~string](words []S, conjunction string) string {
	var b strings.Builder
	for i, word := range words {
		switch {
		case i == 0:
		case i == len(words)-1:
			b.WriteString(" " + conjunction + " ")
		default:
			b.WriteString(", ")
		}
		b.WriteString(string(word))
	}
	return b.String()
}

// ParseGrant is like access.ParseGrant, but also rejects unknown areas, and the role Send in an area where it allows nothing. Use it
// for user input.
func (all Types) ParseGrant(text string) (access.Grant, error) {
	g, err := access.ParseGrant(text)
	if err != nil || g.Area == access.Everything {
		return g, err
	}

	if areas := append(all.Areas(), access.Everything); !slices.Contains(areas, g.Area) {
		return access.Grant{}, fmt.Errorf("unknown area %.64q: use %s", g.Area, JoinWords(areas, "or"))
	}

	sendAreas := slices.DeleteFunc(slices.Clone(all), func(t Type) bool { return !t.HasSend }).DataAreas()
	if g.Role == Send && !slices.Contains(sendAreas, g.Area) {
		return access.Grant{}, fmt.Errorf("the area %s has no role send: it exists for %s", g.Area, JoinWords(sendAreas, "and"))
	}
	return g, nil
}

// BackupPart is a section of a backup that can be restored independently.
type BackupPart struct {
	// Name selects the part in backup restore --type.
	Name string
	// ID is the type ID of the part's state machine. API keys use the catalog's ID.
	ID uint8
}

// BackupParts is a list of parts, sorted by ID.
type BackupParts []BackupPart

// BackupParts returns a part for each type that stores something.
func (all Types) BackupParts() (parts BackupParts) {
	for _, t := range all {
		name := string(t.Area)
		if !t.isData() && t.Catalog.ID != 0 { // the audit log and approvals share an area
			name = t.Catalog.Name
		}
		if t.ID() != 0 {
			parts = append(parts, BackupPart{name, t.ID()})
		}
	}

	slices.SortFunc(parts, func(a, b BackupPart) int { return cmp.Compare(a.ID, b.ID) })
	return parts
}

// Names returns the names of the parts.
func (parts BackupParts) Names() (names []string) {
	for _, p := range parts {
		names = append(names, p.Name)
	}
	return names
}

// FilterByID returns the parts whose ID is in ids.
func (parts BackupParts) FilterByID(ids []uint8) BackupParts {
	return slices.DeleteFunc(slices.Clone(parts), func(p BackupPart) bool { return !slices.Contains(ids, p.ID) })
}

// IDs returns the IDs of the named parts in ascending order, or an error if a name is unknown.
func (parts BackupParts) IDs(names []string) (ids []uint8, _ error) {
	for _, name := range names {
		if !slices.Contains(parts.Names(), name) {
			return nil, fmt.Errorf("no data type %.64q: use %s", name, JoinWords(parts.Names(), "or"))
		}
	}

	for _, p := range parts {
		if slices.Contains(names, p.Name) {
			ids = append(ids, p.ID)
		}
	}
	return ids, nil
}

// SettingOwners returns the owning type of each kind of setting, for catalog.Type.
func (all Types) SettingOwners() (owners catalog.SettingOwners) {
	for _, t := range all {
		for _, kind := range t.Settings {
			owners = append(owners, catalog.SettingOwner{Kind: kind.Kind(), TypeID: t.ID()})
		}
	}
	return owners
}

// SettingKind returns the declaration of the named kind of settings, or nil if no type declares it.
func (all Types) SettingKind(name string) AnySettingKind {
	for _, t := range all {
		for _, kind := range t.Settings {
			if kind.Kind() == name {
				return kind
			}
		}
	}
	return nil
}

// settingLevel returns the feature level of the type that declares a kind of settings.
func (all Types) settingLevel(name string) int {
	for _, t := range all {
		if slices.ContainsFunc(t.Settings, func(kind AnySettingKind) bool { return kind.Kind() == name }) {
			return t.level()
		}
	}
	return 0
}

// MetricFamily describes a group of a data type's metrics. They are visible to clients that may read the type's whole
// area.
type MetricFamily struct {
	// Prefix is the common prefix of the metric names, such as "holdfast_queue_".
	Prefix string
	// Label is optional. It is the name of a label whose values are resource names. A tenant may see the series for the names that
	// its grants cover.
	Label string
	// Shared reports whether a value of Label, such as "other", aggregates several resources instead of naming one. It may be
	// nil.
	Shared func(value string) bool
}

// MetricFamily returns a metric's family and area. Metrics that belong to no data type are in access.Cluster.
func (all Types) MetricFamily(metric string) (MetricFamily, access.Area) {
	for _, t := range all.DataTypes() {
		standard := MetricFamily{Prefix: "holdfast_" + string(t.Area) + "_"}
		for _, family := range append(slices.Clone(t.Metrics), standard) {
			if strings.HasPrefix(metric, family.Prefix) {
				return family, t.Area
			}
		}
	}
	return MetricFamily{}, access.Cluster
}

// Check validates the declarations and returns an error that lists everything that is missing or inconsistent. A node
// does not start if the check fails, because the problem would otherwise only surface during a split or a restore.
func (all Types) Check() error {
	var errs []error
	for _, t := range all {
		lacks := func(missing bool, what string) {
			if missing {
				errs = append(errs, fmt.Errorf("the declaration of %s lacks %s", t.name(), what))
			}
		}

		inShards := t.State.ID != 0
		lacks(inShards && !t.isData(), "an Area of its own, for grants")
		lacks(t.isData() && t.Title == "", "a Title, for help texts")
		lacks(t.isData() && cmp.Or(t.State.ID, t.Catalog.ID) == 0, "a State, which stores its data")
		lacks(inShards && t.State.Slot == nil, "State.Slot, by which a split and a restore divide its rows")
		lacks(inShards && t.State.Load == nil, "State.Load, which validates the rows of a backup")
		lacks(t.Catalog.ID != 0 && t.Catalog.Load == nil, "Catalog.Load, which validates the rows of a backup")
		lacks(t.level() > fsm.Level, "a Level that this build has: raise fsm.Level")
	}

	parts := all.BackupParts()
	for i := 1; i < len(parts); i++ {
		if parts[i-1].ID == parts[i].ID {
			errs = append(errs, fmt.Errorf("%s and %s both have the number %d", parts[i-1].Name, parts[i].Name, parts[i].ID))
		}
	}
	return errors.Join(errs...)
}
