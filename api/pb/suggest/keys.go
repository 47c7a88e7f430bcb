package suggest

// TypeID identifies this data type in stored data.
const TypeID = 15

// The kinds of suggestions.
const (
	Popular  = "popular"
	Trending = "trending"
	Recent   = "recent"
	Pinned   = "pinned"
)

// The types of events.
const (
	Searched  = "searched"
	Shown     = "shown"
	Clicked   = "clicked"
	Converted = "converted"
)

// The actions that an index's rules can apply to a phrase.
const (
	Ban   = "ban"
	Pin   = "pin"
	Boost = "boost"
)

// The kinds of input.
const (
	Text  = "text"
	Voice = "voice"
)

// MaxBatch is the maximum number of phrases or events in one request.
const MaxBatch = 10_000
