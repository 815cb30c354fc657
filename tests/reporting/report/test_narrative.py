"""Test the lines that follow the headline in the terminal."""

import pytest

from p2pftl.reporting.report.narrative import list_classifier_rates

ACCURACY = (0.75, 0.55, 0.88)


@pytest.mark.parametrize("shown", [None, ACCURACY, (0.5, 0.31, 0.69)])
def test_accuracy_is_printed_unless_the_headline_shows_the_same_estimate(shown):
    scores = {"images": 24, "accuracy": ACCURACY, "sensitivity": None, "specificity": None}
    classifier = {"by_image": scores, "positive_class": None, "positive_assumed": False}
    text = "\n".join(list_classifier_rates(classifier, shown))
    assert ("75.0" in text) == (shown != ACCURACY)
    assert "24 test images" in text
