package eval

import (
	"fmt"
	"slices"
	"strings"
)

// maxChainLength is the largest number of items in a chain of prerequisites and segments.
const maxChainLength = 64

// Check validates the references in a flag set after a write. changed lists the items that the write put or removed. It detects missing
// items and variants, cycles, and chains that are too long. Its errors are of type *Error, and have a JSON pointer but no line number;
// see Error.Locate.
func (s *Set) Check(changed []Name) error {
	c := checker{set: s, chainLengths: map[Name]int{}, dependentsChecked: map[Name]bool{}}
	for _, name := range changed {
		if err := c.checkChanged(name); err != nil {
			return err
		}
	}

	for _, name := range changed {
		if err := c.checkDependents(name); err != nil {
			return err
		}
	}
	return nil
}

// checker walks the references between items depth-first.
type checker struct {
	set               *Set
	path              []Name        // the items that are being visited
	chainLengths      map[Name]int  // the longest chain from each visited item
	dependentsChecked map[Name]bool // items whose dependents have been visited
}

func errorf(name Name, pointer, format string, args ...any) error {
	return &Error{Name: name, Pointer: pointer, Message: fmt.Sprintf(format, args...)}
}

// checkChanged checks one changed item. If the item was written, its references must be valid. If it was removed, nothing may still
// refer to it.
func (c *checker) checkChanged(name Name) error {
	if item := c.set.Get(name); item != nil {
		return c.visit(item)
	}

	for _, dependent := range c.set.Dependents(name) {
		for _, u := range c.set.Get(dependent).refs {
			if u.Name == name {
				return errorf(dependent, u.pointer, "still uses %s; remove this reference first", name)
			}
		}
	}
	return nil
}

// checkDependents checks the items that depend on an item. They may now require a missing variant or have too long a chain.
func (c *checker) checkDependents(name Name) error {
	if c.dependentsChecked[name] {
		return nil
	}

	c.dependentsChecked[name] = true
	for _, dependent := range c.set.Dependents(name) {
		if err := c.visit(c.set.Get(dependent)); err != nil {
			return err
		}
		if err := c.checkDependents(dependent); err != nil {
			return err
		}
	}
	return nil
}

// visit checks an item and all that it depends on.
func (c *checker) visit(item *Item) error {
	if c.chainLengths[item.Name] > 0 {
		return nil
	}

	c.path = append(c.path, item.Name)
	longestChain := 0
	for _, u := range item.refs {
		used := c.set.Get(u.Name)
		switch start := slices.Index(c.path, u.Name); {
		case used == nil:
			return errorf(item.Name, u.pointer, "%s does not exist", u.Name)
		case start >= 0:
			return c.cycleError(append(c.path[start:], u.Name))
		case len(c.path)+max(c.chainLengths[u.Name], 1) > maxChainLength:
			return errorf(item.Name, u.pointer, "the chain of references from %s has more than %d items", c.path[0], maxChainLength)
		}

		if err := c.visit(used); err != nil {
			return err
		}
		longestChain = max(longestChain, c.chainLengths[u.Name])
	}

	c.path = c.path[:len(c.path)-1]
	c.chainLengths[item.Name] = longestChain + 1
	return c.checkVariants(item)
}

// cycleError returns the error for a path that ends where it starts.
func (c *checker) cycleError(path []Name) error {
	keys := make([]string, len(path))
	for i, name := range path {
		keys[i] = name.Key
	}

	first := c.set.Get(path[0])
	pointer := first.refs[slices.Index(first.Uses(), path[1])].pointer
	return errorf(first.Name, pointer, "the references form a cycle: %s", strings.Join(keys, " -> "))
}

// checkVariants checks that the variants named by a flag's kill switch and prerequisites exist.
func (c *checker) checkVariants(item *Item) error {
	if item.flag == nil {
		return nil
	}
	if item.Killed != "" && item.flag.variant(item.Killed) == nil {
		return errorf(item.Name, "/variants", "has no variant %.64q for the kill switch to serve", item.Killed)
	}

	for i, p := range item.flag.prerequisites {
		if c.set.Get(Name{Flag, p.flag}).flag.variant(p.variant) == nil {
			return errorf(item.Name, fmt.Sprintf("/prerequisites/%d/variant", i), "needs flag %q to have the variant %.64q", p.flag, p.variant)
		}
	}
	return nil
}
