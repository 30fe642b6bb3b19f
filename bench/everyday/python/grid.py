"""A grid search, in which scikit-learn calls joblib. A fit takes about 20 ms."""

import sys

from sklearn.datasets import load_digits
from sklearn.model_selection import GridSearchCV
from sklearn.tree import DecisionTreeClassifier

grid = {"max_depth": [4, 8, 12], "min_samples_leaf": range(1, 1 + 3 * int(sys.argv[1]))}
search = GridSearchCV(DecisionTreeClassifier(random_state=0), grid, n_jobs=2)
print(search.fit(*load_digits(return_X_y=True)).best_params_)
