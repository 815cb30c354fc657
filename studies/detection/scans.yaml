# Four whole CT scans, on which the study evaluates its detectors.
name: detection-scans
rounds: 1
topology: {use: ring, twins: 2}
data:
  use: dicom_boxes
  path: ../data/lidc_series
  boxes: scans.csv   # written by the study: nodules.csv with a column ignore
task: detection
