package audit

// Classified returns the methods of the getters by the names of all classified operations.
func Classified() map[string]string {
	getters := make(map[string]string)
	for name, c := range operations {
		getters[name] = c.getter.method
	}
	return getters
}

// KindOf returns the kind of an operation's records.
var KindOf = kindOf
