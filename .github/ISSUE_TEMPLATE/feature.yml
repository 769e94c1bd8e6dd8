name: Feature
description: Something that you need is missing or too hard.
labels: [enhancement]
body:
  - type: textarea
    id: problem
    attributes:
      label: What do you want to achieve?
      description: Describe the situation, with rates and sizes if they matter.
    validations:
      required: true
  - type: textarea
    id: today
    attributes:
      label: What do you do today?
      description: A workaround, or how another queue solves it.
  - type: textarea
    id: proposal
    attributes:
      label: What would you like to write?
      description: The command or the code, if you have one in mind.
