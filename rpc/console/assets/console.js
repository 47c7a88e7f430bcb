// The console works without this script.
