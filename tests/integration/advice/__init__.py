"""Each test creates a state, does what `doctor` advises, and sees it cured with nothing lost."""
